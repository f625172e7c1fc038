"""A store in memory whose clock the test moves, and a table in it.

Each test also runs with aliased types, so that a `type` alias never behaves differently from its value. The modules in
ABOUT_TYPES do so among the slow tests, and the others in the soak run. `-k aliased -m ""` selects these runs.
"""

import annotationlib
from collections.abc import Iterator
from dataclasses import is_dataclass
from typing import Any, ClassVar, TypeAliasType, get_args, get_origin

import pytest
from msgspec import Struct

import nokv
from nokv.testing import ManualClock, MemoryClient
from tests.tables.support import EMAIL, PLACE, Users, users_with

ABOUT_TYPES = ("compatibility", "exports", "generic_records", "imports", "kinds", "lookups", "round_trips", "structs")


@pytest.hookimpl(tryfirst=True)  # otherwise the names of the cases depend on the paths in the command line
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if {"db", "shell"} & set(metafunc.fixturenames):
        mark = pytest.mark.slow if metafunc.module.__name__.endswith(ABOUT_TYPES) else pytest.mark.soak
        runs = [pytest.param(False, id=pytest.HIDDEN_PARAM), pytest.param(True, id="aliased", marks=mark)]
        metafunc.parametrize("aliased_types", runs, indirect=True)


@pytest.fixture(autouse=True)
def aliased_types(request: pytest.FixtureRequest) -> Iterator[None]:
    """Puts the type of each new codec behind an alias, and the fields of its Structs and dataclasses too."""
    patch = pytest.MonkeyPatch()
    originals = {}

    def alias_fields(hint: Any) -> None:
        for argument in get_args(hint):
            alias_fields(argument)
        if not isinstance(hint, type) or hint in originals or not (is_dataclass(hint) or issubclass(hint, Struct)):
            return
        if getattr(hint, "__parameters__", ()):  # an alias cannot use the parameters of a class
            return
        annotations = annotationlib.get_annotations(hint, format=annotationlib.Format.FORWARDREF)
        originals[hint] = annotations.copy()
        for name, one in annotations.items():
            alias_fields(one)
            if not isinstance(one, str | annotationlib.ForwardRef) and get_origin(one) is not ClassVar:
                annotations[name] = TypeAliasType("Field", one)
        hint.__annotations__ = annotations

    def with_aliases(init: Any) -> Any:
        def aliased_init(codec: Any, kind: Any, **options: Any) -> None:
            alias_fields(kind)
            init(codec, TypeAliasType("Record", kind), **options)

        return aliased_init

    if getattr(request, "param", False):
        for codec in (nokv.Json, nokv.Msgpack):
            patch.setattr(codec, "__init__", with_aliases(codec.__init__))
    yield
    patch.undo()
    for kind, annotations in originals.items():
        kind.__annotations__ = annotations


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture(params=["one region", "four regions"])
def db(clock: ManualClock, request: pytest.FixtureRequest) -> Iterator[MemoryClient]:
    """With four regions, the definition, the two indexes and the records are apart."""
    with MemoryClient(regions=1, clock=clock) as db:
        if request.param == "four regions":
            for boundary in (b"i/", b"i/p", b"r/"):
                db.store.split(b"_table/users/" + boundary)
        yield db


@pytest.fixture
def users(db: MemoryClient) -> Users:
    table = users_with(db, email=EMAIL, place=PLACE)
    table.create()
    return table
