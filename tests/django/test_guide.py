"""The guide works as it is written, in a new project and with a real node.

A Python block is added to the file that its first line names.
"""

import fnmatch
import os
import subprocess
import sys
from pathlib import Path

import pytest

from nokv.testing import LocalCluster
from tests.docs.pages import blocks, console_steps, glob_of, spaced

pytestmark = [pytest.mark.processes, pytest.mark.slow]

FURTHER_STEPS = [
    ('python manage.py shell -v 0 -c "from shop.orders import place_order; print(place_order(5))"', "default-..."),
    ("python manage.py nokv_worker --until-idle", "...state=SUCCESSFUL"),
    ("python manage.py check", "...no issues..."),
    (
        """echo 'TASKS["default"]["OPTIONS"] = {"ttl": 0}' >> shop/settings.py; python manage.py check""",
        "...E001...ttl...",
    ),
]


def test_the_guide_leads_from_an_empty_directory_to_a_tested_task(tmp_path):
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def check(command, expected):
        done = subprocess.run(
            ["sh", "-c", f"exec 2>&1; {command}"],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert fnmatch.fnmatchcase(spaced(done.stdout), glob_of(spaced(expected))), f"{command} printed\n{done.stdout}"

    with LocalCluster(nodes=1, workers=1, regions=1) as cluster:
        for block in blocks("docs/django.md", "python", "console"):
            if block.language == "python":
                with (tmp_path / block.text.partition("\n")[0].removeprefix("# ")).open("a") as file:
                    file.write(block.text.replace("nokv://127.0.0.1:6658", cluster.url))
            for command, expected in console_steps(block):
                check(command, expected)
        for command, expected in FURTHER_STEPS:
            check(command, expected)
