"""The comparison of a bank with the report of a recovery finds the differences that the report does not name."""

import pytest

from ops.cluster_tests.checks.transfers import Told, Transfer, TransferBank

START, COMMIT = 100, 110


@pytest.mark.parametrize(
    ("told", "parts", "complete_until", "state", "finding"),
    [
        (Told.COMMITTED, 2, 200, None, ""),
        (Told.COMMITTED, 0, 50, None, ""),
        (Told.COMMITTED, 0, 200, None, "is missing"),
        (Told.COMMITTED, 1, 50, "incomplete", ""),
        (Told.UNKNOWN, 1, 50, None, "is incomplete"),
        (Told.FAILED, 2, 50, None, "is there"),
        (Told.UNKNOWN, 2, 50, "rolled back", "is reported as rolled back"),
    ],
)
def test_a_difference_needs_an_explanation(
    told: Told, parts: int, complete_until: int, state: str | None, finding: str
) -> None:
    bank = TransferBank(accounts=2)
    bank.transfers[START] = Transfer(bank.accounts, told, COMMIT)
    found = {account: {START: 1} if at < parts else {} for at, account in enumerate(bank.accounts)}
    report = {
        "first_ts": 1000,
        "ranges": [{"start": "", "loss": "recent", "complete_until_ts": complete_until, "unconfirmed_entries": 0}],
        "transactions": [{"start_ts": START, "state": state}] if state else [],
        "unlisted_until_ts": 0,
    }
    assert [finding in text for text in bank.unexplained(found, report)] == [True] * bool(finding)
