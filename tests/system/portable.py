"""Runs programs with the portable forms of nokv.system."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

WITHOUT_LINUX = {"PYTHONPATH": str(Path(__file__).with_name("without_linux"))}
"""The environment in which a process and its children do not see what only Linux has."""
FORMS = {"linux": {}, "portable": WITHOUT_LINUX}


def run_python(code: str, *arguments: object, form: str = "portable") -> str:
    """Run a program, which must succeed. Returns its output."""
    command = [sys.executable, "-c", dedent(code), *map(str, arguments)]
    done = subprocess.run(command, env=os.environ | FORMS[form], capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
