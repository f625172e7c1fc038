"""Makes `nokv.django` an application, so that Django finds its commands."""

import django.tasks  # noqa: F401 - registers the system check of the back ends
from django.apps import AppConfig


class NokvConfig(AppConfig):
    """The application has no models, and so needs no migration."""

    name = "nokv.django"
    label = "nokv"
    verbose_name = "NoKV"
