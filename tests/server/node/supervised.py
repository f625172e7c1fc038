"""A supervisor with small child processes, which test_supervisor runs as a process of its own.

`python -m tests.server.node.supervised SPEC`, with SPEC as JSON: {"children": [[kind, name, python code], ...],
"ready_file": path or null, "as_text": bool, "drain_timeout_s": number, "python": path, "data": path}. The node is ready
when ready_file exists. Optional: "python" runs the children, and no child is started while "data" does not exist. The
file "code" stands for the installed code, and "trial" is the Python code that tries it.
"""

import json
import sys
from pathlib import Path
from random import Random

from nokv.events.journal import Record
from nokv.node.supervision.children import ChildSpec
from nokv.node.supervision.code_changes import CodeChanges
from nokv.node.supervision.supervisor import Supervisor
from nokv.runtime.console import Console

console = Console(lambda lines: f"[node] warning: {lines} lines are missing\n")


def log(event, **fields) -> None:
    console.write(f"[node] {event.level}: {Record(event, fields).message}\n")


def main() -> int:
    spec = json.loads(sys.argv[1])
    ready_file = Path(spec["ready_file"]) if spec["ready_file"] else None
    python = spec.get("python", sys.executable)
    data = Path(spec["data"]) if "data" in spec else None
    trial = (python, "-c", spec.get("trial", ""))
    code_changes = CodeChanges(trial, log, Path(spec["code"]).read_text) if "code" in spec else None
    return Supervisor(
        [ChildSpec(kind, name, (python, "-u", "-c", code)) for kind, name, code in spec["children"]],
        why_not_ready=lambda: None if ready_file is None or ready_file.exists() else "the ready file",
        on_ready=lambda took_ms: console.write(f"[node] info: ready after {took_ms} ms\n"),
        on_reload=lambda: console.write("[node] info: reloaded\n"),
        log=log,
        write=console.write,
        as_text=spec["as_text"],
        drain_timeout_s=spec["drain_timeout_s"],
        random=Random(1),
        missing_data=lambda _spec: "" if data is None or data.exists() else f"{data} is missing",
        code_changes=code_changes,
    ).run()


if __name__ == "__main__":
    sys.exit(main())
