"""The setting NOKV describes the one client of a process."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from nokv.django import shared_client
from nokv.testing import MemoryClient

pytestmark = pytest.mark.usefixtures("project")

OWN_CLIENT = MemoryClient()


def test_all_threads_get_the_client_of_the_current_setting(nokv_memory: MemoryClient) -> None:
    setting = {"URL": "nokv://unused", "OPTIONS": {"timeout": timedelta(seconds=7)}}
    with override_settings(NOKV=setting), ThreadPoolExecutor(4) as threads:
        (client,) = set(threads.map(lambda _: shared_client(), range(8)))
    assert (client.config.seeds, client.config.timeout) == (("unused:6658",), 7)
    assert shared_client() is nokv_memory


def test_the_setting_may_name_a_client_of_the_program() -> None:
    with override_settings(NOKV={"CLIENT": f"{__name__}.OWN_CLIENT"}):
        assert shared_client() is OWN_CLIENT


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("nokv://host", "use a dict"),
        ({"LOCATION": "nokv://host"}, "unknown key 'LOCATION'"),
        ({"URL": "redis://host"}, "does not begin with nokv://"),
        ({"OPTIONS": {"time": 1}}, "'time'"),
        ({"CLIENT": "nokv.missing"}, "cannot be imported"),
        ({"CLIENT": 5}, "must be a nokv.Client, not int"),
        ({"CLIENT": OWN_CLIENT, "URL": "nokv://host"}, "have no effect"),
    ],
)
def test_an_invalid_setting_names_its_fault(setting: object, words: str) -> None:
    with override_settings(NOKV=setting), pytest.raises(ImproperlyConfigured, match=words):
        shared_client()


@pytest.mark.slow
def test_programs_without_django_do_not_import_it() -> None:
    code = "import sys; from nokv import *; from nokv.recipes import *; sys.exit('django' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
