"""Settings of Django for one test, with a store in memory."""

from collections.abc import Iterator

import pytest
from django.conf import settings
from django.utils.functional import empty

from nokv.testing import MemoryClient


@pytest.fixture
def project(nokv_memory: MemoryClient) -> Iterator[None]:
    """Django has one configuration for each process, and other tests of the process make their own."""
    earlier = settings._wrapped
    settings._wrapped = empty
    settings.configure(SECRET_KEY="test", SESSION_ENGINE="nokv.django.sessions", NOKV={"CLIENT": nokv_memory})
    yield
    settings._wrapped = earlier
