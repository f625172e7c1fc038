"""The recipes for threads and for asyncio have the same methods."""

import pytest

from nokv import recipes


@pytest.mark.parametrize("name", [name for name in dir(recipes) if name.startswith("Async")])
def test_each_recipe_has_a_twin_with_the_same_methods(name: str) -> None:
    def surface(kind: type) -> set[str]:
        return {name for name in dir(kind) if not name.startswith("_")}

    assert surface(getattr(recipes, name)) == surface(getattr(recipes, name.removeprefix("Async")))


def test_unknown_names_are_refused() -> None:
    with pytest.raises(AttributeError, match="no_such_thing"):
        recipes.no_such_thing  # noqa: B018


def test_a_star_import_has_all_names() -> None:
    names: dict[str, object] = {}
    exec("from nokv.recipes import *", names)
    assert names.keys() - {"__builtins__"} == set(dir(recipes)) >= {"Lock", "AsyncQueue", "DeadJob"}
