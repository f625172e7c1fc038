"""Runs the commands of `nokv` in this process, on a store in memory."""

import json
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from nokv.cli import data
from nokv.cli.common import entry

Result = tuple[int, str]


class Shell:
    """Runs commands on the store of the test. `app.table` is the table of the program."""

    def __init__(self, directory: Path, output: Callable[[], Any]) -> None:
        self.app: Any = ModuleType("shop_app")
        self.file = directory / "input.json"
        self._output = output

    def __call__(self, *arguments: object) -> Result:
        return entry.run(data.data, "nokv", list(map(str, arguments))), "".join(self._output())

    def get(self, table: Any, *key: object) -> dict[str, Any]:
        return json.loads(self("table", "get", table.name, *key, "--json")[1])

    def put(self, table: object, *documents: object, if_unchanged: bool = False, replace: bool = False) -> Result:
        self.app.table = table
        self.file.write_text("".join(f"{one if isinstance(one, str) else json.dumps(one)}\n" for one in documents))
        options = ["--if-unchanged"] * if_unchanged + ["--replace"] * replace
        return self("table", "put", "--app", "shop_app:table", self.file, *options)

    def edit(self, table: Any, key: object, **fields: object) -> Result:
        document = self.get(table, key)
        return self.put(table, {**document, "record": {**document["record"], **fields}})

    def delete(self, table: object, *key: object) -> Result:
        self.app.table = table
        return self("table", "delete", "--app", "shop_app:table", *key)

    def listed(self, table: Any, *options: object) -> list[dict[str, Any]]:
        """The lines of `find --json`."""
        return [json.loads(line) for line in self("table", "find", table.name, "--json", *options)[1].splitlines()]

    def imports(self, table: object, content: str | bytes, *options: object, name: str = "input") -> Result:
        self.app.table = table
        path = self.file.with_name(name)
        path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return self("table", "import", "--app", "shop_app:table", path, *options)

    def exports(self, table: Any, *options: object, app: bool = True) -> tuple[int, str, str]:
        """The exit code, the content of the file, and the messages."""
        self.app.table = table
        path = self.file.with_name("output")
        path.write_bytes(b"")
        code, messages = self("table", "export", table.name, path, *["--app", "shop_app:table"] * app, *options)
        return code, path.read_bytes().decode(), messages
