"""NoKV in a Django project. Only this package imports Django, which the extra `nokv[django]` installs.

All parts use one client, which `shared_client` makes from the setting NOKV.
"""

from nokv.django.connection import shared_client

__all__ = ["shared_client"]
