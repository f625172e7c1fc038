"""Prints the public names of the imported package. `tests.released.add` runs this module with a release in PYTHONPATH,
so the release's own API reference decides which Python names are public."""

import inspect
import re
from collections.abc import Iterator
from pkgutil import resolve_name
from typing import Final

import nokv.raft
from ops.docs import reference
from ops.docs.api import contents, sources
from ops.docs.api.pages import public_names
from tests.released.names.checking import operator_names, signature_of

PROTOCOLS: Final = re.compile(r"__(a?enter|a?exit|a?iter|a?next|await|len|contains|getitem|bool|call)__")


def python_names() -> Iterator[str]:
    """A line for each name of the API reference and of `nokv.raft`, for each member, and for each base class."""
    importable = [f"{home}.{name}" for home, name in public_names()]
    importable += [f"nokv.raft.{name}" for name in nokv.raft.__all__]
    paths = {resolve_name(path): path for path in importable if inspect.isclass(resolve_name(path))}

    for path in importable:
        is_obtained = path.rpartition(".")[2].removeprefix("Async") in contents.OBTAINED
        yield line_of(path, is_called=not is_obtained and "pytest_plugin" not in path)
        yield from member_lines(path)
    for kind, path in paths.items():
        yield from (f"subclass {path} {paths[base]}" for base in kind.__mro__[1:] if base in paths)
    for path in obtained_classes():
        yield from member_lines(path)
    for path, fields in other_types():
        yield f"python {path}"
        yield from (f"python {path}.{field}" for field in fields)


def obtained_classes() -> Iterator[str]:
    """The classes that the reference names by their modules, such as that of `db.cluster`, and their twins."""
    for path in (name for page in contents.PAGES.values() for name in page.names.split() if "." in name):
        module, _, name = path.rpartition(".")
        twin = f"{module.replace('._sync.', '._async.')}.Async{name}"
        yield from (one for one in (path, twin) if sources.find(one))


def other_types() -> Iterator[tuple[str, list[str]]]:
    """The types of the page "Other types", each with its attributes."""
    for entry in (reference.PAGES / "api" / "types.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        name = entry.partition("\n")[0].removeprefix("class ")
        (module,) = re.findall(r"Defined in `(.+)`", entry)
        heads = re.findall(r"^- (`\w+`(?:,\s+`\w+`)*)", entry.partition("**Attributes**")[2], re.MULTILINE)
        yield f"{module}.{name}", re.findall(r"\w+", " ".join(heads))


def member_lines(path: str) -> Iterator[str]:
    """The members of a class that serve programs."""
    kind = sources.find(path)
    if kind is None or not kind.is_class:
        return
    owners = [owner.name.removeprefix("Async") for owner in sources.lineage(kind)]
    internal = {name for owner in owners for name in contents.INTERNAL.get(owner, "").split()}
    for name, member in sources.members(kind).items():
        if PROTOCOLS.fullmatch(name):
            yield f"python {path}.{name}"
        elif not name.startswith("_") and name not in internal:
            yield line_of(f"{path}.{name}", is_called=member.is_function)


def line_of(path: str, *, is_called: bool) -> str:
    """The line of a name, with its parameters if programs call it."""
    signature = signature_of(path) if is_called else None
    if signature is None:
        return f"python {path}"
    parameters = [
        one.replace(annotation=one.empty, default=one.empty if one.default is one.empty else ...)
        for one in signature.parameters.values()
        if not one.name.startswith("_")
    ]
    return f"python {path}{inspect.Signature(parameters)}".replace("=Ellipsis", "=...")


if __name__ == "__main__":
    print(*sorted({*python_names(), *operator_names(with_hidden=False)}), sep="\n")
