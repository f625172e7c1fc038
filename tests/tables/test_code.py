"""An edit of a validator or an index function is noticed, however the code reaches the edited part."""

import dis
import sys
from dataclasses import make_dataclass
from itertools import count
from textwrap import dedent
from types import ModuleType
from typing import Annotated

import pytest

import nokv
from nokv.tables.inference import code
from nokv.testing import MemoryClient

IMPORTS = """
import collections, dataclasses, decimal, enum, functools, logging, operator, os, re, threading, types
from typing import Annotated, Optional, cast
from msgspec import UNSET
"""
UNDERSTOOD = [
    "def clean(n): return n + VALUE",
    "def clean(n): return n * 1.5 + n * 2.5 + VALUE.0",
    "def clean(n): return n + t'{VALUE}'.values[0]",
    "T = t'{VALUE}'\ndef clean(n): return n + T.values[0]",
    "T = frozendict(a=VALUE)\ndef clean(n): return n + T['a']",
    "T = types.MappingProxyType({'a': VALUE})\ndef clean(n): return n + T['a']",
    "T = collections.defaultdict(int, a=VALUE)\ndef clean(n): return n + T['a']",
    "T = {'a': VALUE}.get\ndef clean(n): return n + T('a')",
    "T = collections.deque([VALUE])\ndef clean(n): return n + T[0]",
    "T = sentinel('VALUE')\ndef clean(n): return n + int(T.__name__)",
    "T = decimal.Decimal(VALUE)\ndef clean(n): return n + int(T)",
    "T = re.compile('VALUE')\ndef clean(n): return n + int(T.pattern)",
    "T = operator.itemgetter(VALUE)\ndef clean(n): return n + T(range(9))",
    "T = types.SimpleNamespace(step=VALUE)\ndef clean(n): return n + T.step",
    "class T(enum.Enum):\n A = VALUE\ndef clean(n): return n + T.A.value",
    "class T:\n def __call__(self, n): return n + VALUE\nclean = T()",
    "class B:\n def go(self): return VALUE\nclass T(B): pass\ndef clean(n, t=T()): return n + t.go()",
    "class T:\n def of_1(): return VALUE\ndef clean(n): return n + getattr(T, f'of_{1}')()",
    "@dataclasses.dataclass(frozen=True)\nclass C:\n step: int\nT = C(VALUE)\ndef clean(n): return n + T.step",
    "@functools.cache\ndef clean(n): return n + VALUE",
    "@functools.singledispatch\ndef clean(n): pass\nclean.register(int, lambda n: n + VALUE)",
    "log = logging.getLogger('a')\ndef clean(n): return cast(Optional[int], log and UNSET is UNSET and n + VALUE)",
    "lazy from edited_rules import step\ndef clean(n): return n + step()",
    "lazy import edited_rules\ndef clean(n): return n + edited_rules.step()",
]
NOT_UNDERSTOOD = [
    "def clean(n):\n from edited_rules import step\n return n + step()",
    "os.environ['EDITED_STEP'] = 'VALUE'\ndef clean(n): return n + int(os.environ['EDITED_STEP'])",
    "T = threading.local()\nT.step = VALUE\ndef clean(n): return n + T.step",
    "T = VALUE\ndef clean(n): return n + globals()['T']",
    "lazy from missing_module import never\ndef clean(n): return never if n < 0 else n + VALUE",
]


@pytest.fixture
def release(monkeypatch):
    """Returns the function `clean` of a source, as a new process would load it."""
    monkeypatch.setenv("EDITED_STEP", "")

    def load(name, source, value):
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(IMPORTS + dedent(source).replace("VALUE", str(value)), vars(module))
        return module

    def clean_of(source, value=0):
        load("edited_rules", "def step(): return VALUE", value)
        return load("edited_program", source, value).clean

    return clean_of


REVISIONS = count()


def with_function(db, clean):
    index = nokv.Index(lambda row: clean(row["n"]), revision=next(REVISIONS))
    return nokv.Table(db, "t", nokv.Json(dict), key="id", indexes={"n": index}), {"id": 1, "n": 0}


def with_validator(db, clean):
    def validate(row):
        row.n = int(clean(row.n))

    kind = make_dataclass("Row", [("id", int), ("n", int)], namespace={"__post_init__": validate})
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes={"n": nokv.Index("n")}), kind(id=1, n=0)


def with_annotation(db, clean):
    pydantic = pytest.importorskip("pydantic")

    kind = pydantic.create_model("Row", id=int, n=Annotated[int, pydantic.AfterValidator(lambda n: int(clean(n)))])
    return nokv.Table(db, "t", nokv.Json(kind), key="id", indexes={"n": nokv.Index("n")}), kind(id=1, n=0)


@pytest.mark.parametrize("table_of", [with_function, with_validator, with_annotation])
@pytest.mark.parametrize("source", UNDERSTOOD + NOT_UNDERSTOOD)
def test_an_edit_that_changes_an_entry_refuses_the_release(release, table_of, source):
    with MemoryClient(regions=1) as db:
        table, record = table_of(db, release(source))
        table.create()
        table.put(record)
        table_of(db, release(source))[0].create()

        with pytest.raises(nokv.TableError, match="disagrees"):
            table_of(db, release(source, 1))[0].create()


@pytest.mark.parametrize("source", UNDERSTOOD)
def test_understood_code_has_one_summary_before_and_after_it_runs(release, source):
    first = code.summary([release(source)])
    clean = release(source)
    clean(1)

    assert first.is_complete and code.summary([clean]) == first


@pytest.mark.parametrize("source", [one for one in NOT_UNDERSTOOD if "os.environ" not in one])
def test_a_validator_that_is_not_understood_may_change_every_field(release, source):
    clean = release(source)
    kind = make_dataclass("Row", [("id", int)], namespace={"__post_init__": lambda _row: clean(1)})
    assert code.may_change(kind, "id", is_scalar=True)


def test_a_lazily_imported_helper_may_change_the_field_that_it_names(release):
    clean = release("lazy from edited_rules import lower\ndef clean(row): lower(row)")
    exec("def lower(row): row.email = row.email.lower()", vars(sys.modules["edited_rules"]))
    kind = make_dataclass("Row", [("id", int), ("email", str)], namespace={"__post_init__": clean})
    assert [code.may_change(kind, field, is_scalar=True) for field in ("id", "email")] == [False, True]


def test_a_lazily_imported_submodule_is_followed(release, tmp_path, monkeypatch):
    (package := tmp_path / "edited_package").mkdir()
    (package / "__init__.py").touch()
    (package / "rules.py").write_text("def lower(row): row.email = row.email.lower()")
    monkeypatch.syspath_prepend(tmp_path)

    clean = release("lazy import edited_package.rules\ndef clean(row): edited_package.rules.lower(row)")

    assert ("STORE_ATTR", "email") in code.summary([clean]).lines


def test_an_unknown_operation_makes_a_summary_incomplete(monkeypatch):
    steps = [one._replace(opname="STORE_EVERYTHING") for one in dis.get_instructions(lambda: 0)]
    monkeypatch.setattr(dis, "get_instructions", lambda _code: steps)
    assert not code.summary([lambda: 0]).is_complete


def test_a_counter_of_calls_is_no_edit(release):
    clean = release("seen = types.SimpleNamespace(calls=0)\ndef clean(n): seen.calls += 1")
    before = code.summary([clean])
    clean(1)
    assert code.summary([clean]) == before


def test_the_logic_of_a_function_ignores_its_texts_for_readers_and_its_variables(release):
    def logic(source):
        return code.summary([release(source)], with_variables=False).lines

    first = logic("T = None\ndef clean(n): return n + T")
    assert logic("T = {1: 2}\ndef clean(number):\n 'Adds T.'\n # a comment\n return number + T") == first
    assert logic("T = None\ndef clean(n): return n - T") != first
