"""Records when the main thread calls which Python function. Python imports this module at the start of a process.

SWITCH starts the recording, and ends it. Each time the process then writes its calls to a file that is named by its
process id, in the directory that DIRECTORY_VARIABLE names.
"""

import json
import os
import signal
import sys
import time
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

SWITCH: Final = signal.SIGUSR2
DIRECTORY_VARIABLE: Final = "CALL_RECORDER_DIRECTORY"

Calls = list[tuple[int, str]]
"""(monotonic nanoseconds, name of the function)."""

_calls: Final[list[tuple[int, str, CodeType]]] = []


def _record(frame: FrameType, event: str, _argument: object) -> None:
    """Calls within other packages are left out, because they differ between versions."""
    if event == "call":
        module = frame.f_globals.get("__name__", "")
        caller = frame.f_back.f_globals.get("__name__", "") if frame.f_back else ""
        if module.startswith("nokv.") or caller.startswith("nokv."):
            _calls.append((time.monotonic_ns(), module, frame.f_code))


def start() -> None:
    """Begin a recording."""
    _calls.clear()
    sys.setprofile(_record)


def stop() -> Calls:
    """End the recording, and return it."""
    sys.setprofile(None)
    return [(ns, f"{module}: {code.co_qualname}") for ns, module, code in _calls]


def _switch(_number: int, _frame: FrameType | None) -> None:
    calls = []
    if sys.getprofile() is None:
        start()
    else:
        calls = stop()
    partial = Path(os.environ[DIRECTORY_VARIABLE], f"{os.getpid()}.partial")
    partial.write_text(json.dumps(calls))
    partial.rename(partial.with_suffix(""))


if DIRECTORY_VARIABLE in os.environ:
    signal.signal(SWITCH, _switch)
