"""When `create` compares an index for which several services have different code."""

from types import SimpleNamespace

import pytest
from msgspec import Struct

import nokv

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
    indexes = {"name": nokv.Index("name", revision=list(TYPES).index(service))}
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


@pytest.mark.parametrize("migrations", [None, DECLARED])
@pytest.mark.parametrize("expected", ["BbbAaB", "BCcAaB"])
def test_a_later_start_compares_only_after_other_code_has_started(db, migrations, expected):
    assert starts(db, expected.lower(), migrations) == expected


def test_a_first_rollback_with_other_entries_is_refused_each_time(db):
    start(db, "c").put(C(50, " ada"))

    for _ in range(2):
        with pytest.raises(nokv.TableError, match="disagrees"):
            start(db, "a")
        start(db, "c")


@pytest.mark.parametrize("migrations", [None, DECLARED])
def test_a_validator_that_changes_a_stored_entry_is_refused(db, migrations):
    start(db, "a", migrations).put(A(50, "ADA"))

    with pytest.raises(nokv.TableError, match="record 50"):
        start(db, "b", migrations)


def test_a_comparison_does_not_count_for_a_service_that_starts_meanwhile(db):
    seen.hooks.append(lambda: start(db, "c"))
    start(db, "b")

    assert starts(db, "cc") == "Cc"


def test_a_start_after_a_plan_reads_no_record_but_a_start_after_a_rollback_does(db):
    assert nokv.Table(db, "t", nokv.Json(B), key="id", indexes={"name": nokv.Index("name", revision=1)}).plan().ok

    assert starts(db, "abAB".lower()) == "abAB"


def test_a_wrong_statement_about_equal_results_is_refused_once_a_record_contradicts_it(db):
    exact, lower = (
        nokv.Table(db, "f", nokv.Json(A), key="id", indexes={"name": nokv.Index(function, revision=revision)})
        for revision, function in enumerate((lambda record: record.name, lambda record: record.name.lower()))
    )
    for table in (exact, lower, exact, lower, exact):
        table.create()

    exact.put(A(1, "ADA"))

    with pytest.raises(nokv.TableError, match="disagrees"):
        lower.create()
