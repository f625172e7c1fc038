"""A secret key is not accepted in the place of a public key."""

from pathlib import Path
from random import Random

import pytest
import zmq
from zmq.utils import z85

import nokv
from nokv.cli.common.entry import run
from nokv.cli.node import node
from nokv.proto.public_keys import is_secret_or_mistyped

_RANDOM = Random(1)
SECRETS = [z85.encode(_RANDOM.randbytes(32)).decode() for _ in range(64)]


@pytest.mark.slow
def test_every_public_key_is_accepted_and_nearly_every_secret_key_is_recognised() -> None:
    assert not any(is_secret_or_mistyped(zmq.curve_public(secret.encode()).decode()) for secret in SECRETS)
    assert sum(map(is_secret_or_mistyped, SECRETS)) >= 58


def test_the_client_does_not_send_a_secret_key() -> None:
    with nokv.Client("nokv://127.0.0.1:1") as db:
        with pytest.raises(nokv.UsageError, match="is a secret key"):
            db.access.add_user("ada", keys=[SECRETS[0]])
        with pytest.raises(nokv.UsageError, match="is a secret key"):
            db.access.change_user("ada", add_keys=[SECRETS[0]])


def test_a_secret_key_is_neither_written_to_an_allow_list_nor_printed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(node, "nokv-node", ["keygen", "allow", "--plane", "client", "--", str(tmp_path), SECRETS[0]]) == 5
    assert SECRETS[0] not in capsys.readouterr().err and not list(tmp_path.iterdir())
