"""When `create` compares an index for which several services have different code."""

from types import SimpleNamespace

import pytest
from msgspec import Struct
from msgspec.structs import replace

import nokv
from nokv.tables.definition import Layout
from nokv.tables.history import RELEASES_MAX, History

RECORDS = 100
seen = SimpleNamespace(records=0, hooks=[])


class A(Struct):
    id: int
    name: str
    age: int = 0

    def __post_init__(self):
        self.name = counted(self.name).strip()


class B(A):
    def __post_init__(self):
        self.name = counted(self.name).lower()


class C(A):
    def __post_init__(self):
        self.name = counted(self.name).rstrip()


def counted(name):
    seen.records += 1
    while seen.hooks:
        seen.hooks.pop()()
    return name


TYPES = {"a": A, "b": B, "c": C}
DECLARED = {2: nokv.Migration(lambda record: record | {"age": 1}, changes="age")}


def start(db, service, migrations=None):
    indexes = {"name": nokv.Index("name")}
    table = nokv.Table(db, "t", nokv.Json(TYPES[service]), key="id", indexes=indexes, migrations=migrations or {})
    table.create()
    return table


def starts(db, services, migrations=None):
    """Start the services. The result has a capital letter for each start that has read all records."""
    result = ""
    for service in services:
        seen.records = 0
        start(db, service, migrations)
        result += service.upper() if seen.records >= RECORDS else service
    return result


@pytest.fixture(autouse=True)
def table_of_service_a(db):
    start(db, "a").put_many([A(key, "ada") for key in range(RECORDS)])


@pytest.mark.slow
@pytest.mark.parametrize("migrations", [None, DECLARED])
@pytest.mark.parametrize("expected", ["BbbAbaab", "BCABcabcba", "BAbCBcbAcba"])
def test_services_compare_until_each_has_agreed_after_the_start_of_the_others(db, migrations, expected):
    assert starts(db, expected.lower(), migrations) == expected


def test_a_first_rollback_with_other_entries_is_refused_each_time(db):
    start(db, "c").put(C(50, " ada"))

    for _ in range(2):
        with pytest.raises(nokv.TableError, match="disagrees"):
            start(db, "a")
        start(db, "c")


@pytest.mark.slow
def test_a_comparison_with_suspects_is_no_agreement(db):
    start(db, "a").put(A(50, "ADA"))

    assert starts(db, "baba", DECLARED) == "BABA"


def test_a_comparison_does_not_count_for_a_service_that_starts_meanwhile(db):
    seen.hooks.append(lambda: start(db, "c"))
    start(db, "b")

    assert starts(db, "cbcb") == "CBcb"


@pytest.mark.slow
def test_services_compare_again_after_the_index_was_rebuilt(db):
    starts(db, "bab")
    table = start(db, "a")

    table.drop_index("name")
    table.create()

    assert starts(db, "baba") == "BAba"


@pytest.mark.slow
def test_services_compare_again_after_an_older_client_has_written_the_history(db):
    starts(db, "baba")
    key = Layout("t").history

    db.put(key, replace(History.decode(db.get(key)), started_codes={}).encode())

    assert starts(db, "ababa") == "aBAba"


def test_different_index_functions_are_compared_after_every_rollback(db):
    exact, lower = (
        nokv.Table(db, "f", nokv.Json(A), key="id", indexes={"name": nokv.Index(function)})
        for function in (lambda record: record.name, lambda record: record.name.lower())
    )
    for table in (exact, lower, exact, lower, exact):
        table.create()

    exact.put(A(1, "ADA"))

    with pytest.raises(nokv.TableError, match="disagrees"):
        lower.create()


def test_the_history_keeps_a_limited_number_of_hashes():
    history = History()

    for code in range(3 * RELEASES_MAX):
        history = history.with_code("name", str(code), history.codes_of("name"))

    codes = history.codes_of("name")
    assert len(set(codes).union(*codes.values())) == RELEASES_MAX
