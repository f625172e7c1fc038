"""Puts the pages of the API reference together, and finds public names without a page or a docstring."""

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final

import griffe

from ops.docs.api import contents, signatures, sources
from ops.docs.api.docstrings import bullet, code, described_fields, fenced, markdown, wrapped
from ops.docs.api.sources import lineage, members, path_of

_PROTOCOLS: Final = {
    "__enter__": "`with`",
    "__aenter__": "`async with`",
    "__iter__": "`for`",
    "__next__": "`for`",
    "__aiter__": "`async for`",
    "__anext__": "`async for`",
    "__await__": "`await`",
    "__len__": "`len()`",
    "__contains__": "`in`",
    "__getitem__": "`x[key]`",
}


class UndocumentedError(Exception):
    """Public names lack a page or a docstring. The message has one line for each."""


def api_pages() -> dict[str, str]:
    """The text of each page, by the name of its file without the suffix.

    Raises:
        UndocumentedError: the reference would be incomplete.
    """
    reference = Reference()
    pages = {name: reference.page(name) for name in contents.PAGES}
    pages |= {"types": reference.types_page(), "README": reference.index_page()}
    if reference.faults:
        raise UndocumentedError("\n".join(dict.fromkeys(reference.faults)))
    return pages


def public_names() -> Iterator[tuple[str, str]]:
    """The module and the name of everything that programs import, and of the fixtures."""
    for home in contents.PUBLIC_MODULES:
        module = sources.module(home)
        if "__all__" in module.members:  # a package that exports names of its modules
            names = {
                name for name, one in module.members.items() if one.is_alias and one.target_path.startswith("nokv.")
            }
        else:
            defined = [one for one in module.members.values() if not one.is_alias and not one.is_attribute]
            names = {one.name for one in defined if not one.name.startswith("pytest_")}
        yield from ((home, name) for name in sorted(names) if not name.startswith("_"))


def is_field(member: griffe.Object) -> bool:
    """Whether a member is a stored attribute, and neither a method nor a property."""
    return member.is_attribute and "property" not in member.labels


def heading(definition: griffe.Object) -> str:
    """The heading of an entry. Without "class", `TablePlan` and `Table.plan` would have the same anchor."""
    return f"class {definition.name}" if definition.is_class else definition.name


def joined(blocks: Iterable[str]) -> str:
    """A page from its blocks. Empty blocks are left out."""
    return "\n\n".join(block.strip("\n") for block in blocks if block) + "\n"


class Reference:
    """One run over the package. It collects the faults, and the types that signatures name."""

    def __init__(self) -> None:
        self.faults: list[str] = []
        self._homes: dict[griffe.Object, str] = {}
        self._entries: dict[str, list[griffe.Object]] = {page: [] for page in contents.PAGES}
        self._twins: dict[griffe.Object, griffe.Object] = {}
        self._other_types: set[griffe.Object] = set()
        self._linked: set[griffe.Object] = set()
        """The types that the current entry has linked."""
        public = {}
        for home, name in public_names():
            if found := sources.find(f"{home}.{name}"):
                public[name], self._homes[found] = found, home
            else:
                self.faults.append(f"{home}.{name} is public, but {home} does not import it for type checkers")
        for page, content in contents.PAGES.items():
            for name in content.names.split():
                if not (found := public.get(name) or sources.find(name)):
                    self.faults.append(f"ops/docs/api/contents.py lists {name}, which does not exist")
                    continue
                self._entries[page].append(found)
                beside = path_of(found.parent).replace("._sync.", "._async.")
                if twin := public.get(f"Async{found.name}") or sources.find(f"{beside}.Async{found.name}"):
                    self._entries[page].append(twin)
                    self._twins[twin] = found
        self._page_of = {one: page for page, entries in self._entries.items() for one in entries}
        for name, found in public.items():
            if found not in self._page_of:
                self.faults.append(f"{self._homes[found]}.{name} is on no page: add it to ops/docs/api/contents.py")

    # ---- pages ------------------------------------------------------------------------------------------------------

    def page(self, name: str) -> str:
        """A page of `contents.PAGES`."""
        content = contents.PAGES[name]
        head = f"Part of the [Python API](README.md). For an introduction, see {content.guide}."
        blocks = [f"# API: {content.title}", wrapped(head)]
        for one in self._entries[name]:
            self._linked = {one}
            blocks += [f"## {heading(one)}", *(self._twin(one) if one in self._twins else self._entry(one))]
        return joined(blocks).replace(f"]({name}.md#", "](#")

    def index_page(self) -> str:
        """The list of the pages with their names."""
        rows = ["| page | subject | names |", "|---|---|---|"]
        for name, content in contents.PAGES.items():
            links = ", ".join(self._link(one) for one in self._entries[name] if one not in self._twins)
            rows.append(f"| [{content.title}]({name}.md) | {content.subject} | {links} |")
        rows.append("| [Other types](types.md) | aliases and results that signatures name | |")
        return joined([contents.INDEX_HEAD, "\n".join(rows), contents.INDEX_TAIL])

    def types_page(self) -> str:
        """The types that the other pages have named. Call it after these pages."""
        entries: dict[griffe.Object, list[str]] = {}
        while missing := self._other_types - entries.keys():  # an entry may name further types
            entries |= {one: self._other_type(one) for one in missing}
        blocks = [contents.TYPES_HEAD]
        for one in sorted(entries, key=lambda one: (one.name, path_of(one))):
            blocks += [f"## {heading(one)}", *entries[one]]
        return joined(blocks).replace("](types.md#", "](#")

    # ---- entries ----------------------------------------------------------------------------------------------------

    def _entry(self, definition: griffe.Object) -> list[str]:
        """A class, function, fixture or alias."""
        home = self._homes.get(definition)
        name = f"{home}.{definition.name}"
        if definition.is_class:
            return self._class(definition, name)
        if definition.is_attribute:
            return [fenced(f"{name} = {signatures.annotation(definition.value)}"), *self._docstring(definition)]
        if any("fixture" in str(one.value) for one in definition.decorators):
            kind = re.sub(r"^Iterator\[(.*)\]$", r"\1", signatures.result(definition))
            given = [found for _name, found in sources.referenced(definition.returns)]
            usage = fenced(f"def test_something({definition.name}: {kind}): ...")
            return [usage, *self._docstring(definition), self._types(given)]
        blocking = sources.find(f"{home}.{definition.name.removeprefix('async_')}")
        if definition.name.startswith("async_") and blocking and markdown(blocking) == markdown(definition):
            usage = fenced(signatures.signature(name, definition))
            return [usage, f"The twin of {self._link(blocking)} for asyncio."]
        return self._function(name, definition)

    def _class(self, kind: griffe.Object, name: str) -> list[str]:
        constructor = members(kind).get("__init__")
        bases = [str(base) for base in kind.bases]
        documented = [base for base in lineage(kind)[1:] if base in self._page_of]
        inherited = {member for base in documented for member in members(base).values()}
        usage, arguments, types = "", [], []
        if kind.name in contents.OBTAINED:
            usage = fenced(f"# Get one:\n{contents.OBTAINED[kind.name]}")
        elif kind.name.endswith("Error"):
            usage = fenced(f"class {name}({', '.join(bases)})")
        elif constructor:
            usage = fenced(signatures.signature(name, constructor, has_result=False))
            if constructor not in inherited:
                arguments, types = markdown(constructor), list(signatures.types(constructor))
        elif kind in self._homes:
            usage = fenced(f"class {name}({', '.join(bases)})" if bases else f"{name}()")
        blocks = [usage, *self._docstring(kind), *arguments, self._types(types)]
        parents = [base for base in documented if any(re.match(rf"{base.name}\b", one) for one in bases)]
        if parents and not kind.name.endswith("Error"):  # the usage of an error shows its bases
            blocks.append(wrapped(f"It inherits from {' and '.join(map(self._link, parents))}."))
        known = {member.name for member in inherited}
        own = {name: one for name, one in members(kind).items() if one not in inherited}
        return blocks + self._members(kind, {key: one for key, one in own.items() if one.docstring or key not in known})

    def _twin(self, twin: griffe.Object) -> list[str]:
        """The differences of a class for asyncio from its blocking class."""
        blocking = self._twins[twin]
        ours, theirs = self._visible(twin), self._visible(blocking)
        name = f"{self._homes[twin]}.{twin.name}" if twin in self._homes else twin.name
        text = f"`{name}` is the twin of {self._link(blocking)} for asyncio."
        methods = {key: one for key, one in ours.items() if one.is_function}
        awaited = [key for key, one in methods.items() if _is_awaited(one)]
        plain = [key for key in methods if key not in awaited]
        if awaited and len(plain) < len(awaited):
            text += f" Await its methods{', except ' + code(', '.join(plain)) if plain else ''}."
        elif awaited:
            text += f" Await {code(', '.join(awaited))}."
        if absent := [key for key in theirs if key not in ours]:
            text += f" It does not have {code(', '.join(absent))}."
        same = {_plain(block) for block in markdown(blocking)}
        blocks = [wrapped(text), *(block for block in self._docstring(twin) if _plain(block) not in same)]
        different = {key: one for key, one in ours.items() if key not in theirs or _differ(one, theirs[key])}
        protocols = _protocols(members(twin))
        if _plain(protocols) != _plain(_protocols(members(blocking))):
            blocks.append(protocols)
        return [*blocks, *self._members(twin, different)]

    def _other_type(self, definition: griffe.Object) -> list[str]:
        self._linked = {definition}
        origin = f"Defined in `{path_of(definition.parent)}`."
        if definition.is_attribute or definition.is_type_alias:
            named = [one for _name, one in sources.referenced(definition.value) if one in self._page_of]
            alias = f"{definition.name} = {signatures.annotation(definition.value)}"
            if len(alias) > signatures.WIDTH:
                alias = alias.replace(" = ", " = (\n    ", 1).replace(" | ", "\n    | ") + "\n)"
            return [fenced(alias), *markdown(definition), origin, self._types(named)]
        fields = [one for one in self._visible(definition).values() if one.is_attribute]
        return [*self._docstring(definition), origin, *self._fields(definition, fields)]

    # ---- members ----------------------------------------------------------------------------------------------------

    def _visible(self, kind: griffe.Object) -> dict[str, griffe.Object]:
        """The members for programs."""
        names = [one.name.removeprefix("Async") for one in lineage(kind)]
        internal = {member for name in names for member in contents.INTERNAL.get(name, "").split()}
        named = {key: one for key, one in members(kind).items() if not key.startswith("_") and key not in internal}
        return {key: one for key, one in named.items() if not _is_disabled(one)}

    def _members(self, kind: griffe.Object, chosen: dict[str, griffe.Object]) -> list[str]:
        visible = [one for key, one in self._visible(kind).items() if key in chosen]
        fields = [one for one in visible if is_field(one)]
        properties = [one for one in visible if _is_short_property(one)]
        repeated = contents.AS_CLIENT_ARGUMENTS.get(kind.name, "").split()
        described = [one for one in fields if one.name not in repeated]
        blocks = [_protocols(chosen), *self._fields(kind, described + properties)]
        if repeated:
            blocks.append(wrapped(f"These attributes are the arguments of `Client`: {code(', '.join(repeated))}."))
        for one in fields if kind.name not in contents.PLAIN_FIELDS else ():
            if not _meaning(kind, one) and not any(_names(owner, one.name) for owner in lineage(kind)):
                self.faults.append(f"{path_of(one)} has no docstring, and the docstring of its class does not name it")
        if internal := contents.INTERNAL.get(kind.name, "").split():
            blocks.append(wrapped(f"Internal members: {code(', '.join(internal))}."))
        for name in {*internal, *repeated} - members(kind).keys():
            self.faults.append(f"ops/docs/api/contents.py lists {kind.name}.{name}, which does not exist")
        special = [one for key, one in chosen.items() if re.fullmatch("__(?!init|post_init|del_).*__", key)]
        with_heading = [one for one in visible if one not in fields + properties]
        for one in [*with_heading, *(one for one in special if one.docstring)]:
            name = f"{kind.name}.{one.name}"
            blocks.append(f"### `{name}`" if "__" in name else f"### {name}")
            if one.is_function:
                blocks += self._function(f"async {one.name}" if "async" in one.labels else one.name, one)
            else:
                usage = fenced(f"{one.name}: {signatures.annotation(one.annotation)}  # a property")
                blocks += [usage, *self._docstring(one), self._types(signatures.types(one))]
        return blocks

    def _fields(self, kind: griffe.Object, fields: list[griffe.Object]) -> list[str]:
        def type_and_meaning(field: griffe.Object) -> tuple[str, str]:
            known = signatures.field_type(field)
            return f" (`{signatures.annotation(known)}`)" if known else "", _meaning(kind, field)

        items = [
            bullet(", ".join(f"`{one.name}`" for one in alike) + annotation, meaning)
            for (annotation, meaning), alike in groupby(fields, type_and_meaning)
        ]
        types = [found for one in fields for found in signatures.types(one)]
        if kind.name in contents.NOT_EXPANDED:
            types = [one for one in types if one in self._page_of]
        return ["**Attributes**", "\n".join(items), self._types(types)] if items else []

    def _function(self, name: str, function: griffe.Object) -> list[str]:
        usage = fenced(signatures.signature(name, function))
        return [usage, *self._docstring(function), self._types(signatures.types(function))]

    def _docstring(self, definition: griffe.Object) -> list[str]:
        if not definition.docstring:
            self.faults.append(f"{path_of(definition)} has no docstring")
        return markdown(definition)

    def _types(self, types: Iterable[griffe.Object]) -> str:
        """The line with links to those of the types that the current entry has not linked yet."""
        unique = [one for one in dict.fromkeys(types) if one not in self._linked]
        self._linked.update(unique)
        self._other_types.update(one for one in unique if one not in self._page_of)
        return wrapped(f"Types: {', '.join(map(self._link, unique))}") if unique else ""

    def _link(self, definition: griffe.Object) -> str:
        anchor = heading(definition).lower().replace(" ", "-")
        return f"[`{definition.name}`]({self._page_of.get(definition, 'types')}.md#{anchor})"


def _meaning(kind: griffe.Object, field: griffe.Object) -> str:
    """The docstring of a field, or its line in the section "Fields" of its class."""
    described = (described_fields(owner).get(field.name) for owner in lineage(kind))
    return field.docstring.value if field.docstring else next(filter(None, described), "")


def _names(kind: griffe.Object, field: str) -> bool:
    """Whether the docstring of a class names a field, as code or as an argument."""
    pattern = rf"`{field}`|^ +(\w+, )*{field}(, \w+)*:"
    return bool(kind.docstring and re.search(pattern, kind.docstring.value, re.MULTILINE))


def _is_short_property(member: griffe.Object) -> bool:
    """Whether a member is a property with one paragraph of text, which fits into the list of attributes."""
    return "property" in member.labels and len(markdown(member)) == 1


def _is_disabled(member: griffe.Object) -> bool:
    """Whether a class replaces an inherited method by a private one, as a read-only dict does to refuse writes."""
    if not is_field(member) or not str(member.value).startswith("_"):
        return False
    replacement = member.parent.members.get(str(member.value))
    return bool(replacement and replacement.is_function)


def _protocols(chosen: dict[str, griffe.Object]) -> str:
    supported = {text: None for name, text in _PROTOCOLS.items() if name in chosen}
    return f"It supports {', '.join(supported)}." if supported else ""


def _is_awaited(method: griffe.Object) -> bool:
    result = signatures.result(method)
    if "async" in method.labels:
        return not result.startswith(("AsyncIterator", "AsyncGenerator", "AsyncContextManager"))
    return result.startswith(("Awaitable", "Coroutine"))


def _plain(text: str) -> str:
    """A text without the words by which twins always differ."""
    return re.sub(r"Async|Blocking|async |await |\s", "", " ".join(text.split()))


def _differ(ours: griffe.Object, theirs: griffe.Object) -> bool:
    """Whether the members of twins differ in their kind or in the names of their parameters."""
    if not (ours.is_function and theirs.is_function):
        return ours.kind is not theirs.kind
    return [one.name for one in ours.parameters] != [one.name for one in theirs.parameters]
