"""The tests of connections also run on a loop like that of Windows. Other tests do not depend on the loop."""

import pytest

from tests.client.fakes.any_client import KINDS


@pytest.fixture(params=[*KINDS, "proactor"])
def kind(request: pytest.FixtureRequest) -> str:
    """The kind of client."""
    assert isinstance(request.param, str)
    return request.param
