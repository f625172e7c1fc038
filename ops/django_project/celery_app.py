"""The Celery application of the project. Celery has no back end for `django.tasks`, so it has its own decorator."""

from celery import Celery

from ops.django_project import tasks

app = Celery("django_project")
app.config_from_object("django.conf:settings", namespace="CELERY")

stamp = app.task(tasks.stamp.func, name="stamp")
