"""Every status of jobs and nodes is known wherever it is shown or judged, and nowhere is one that does not exist."""

from __future__ import annotations

import re
from pathlib import Path

from distroml.cli.report import progress
from distroml.model import STOPPED, TERMINAL, WAITING, JobStatus

ROOT = Path(__file__).parents[3]
DASHBOARD = (ROOT / "dashboard/src/model/statuses.ts").read_text()
PICTURE = (ROOT / "docs/architecture.md").read_text().split("```text")[1].split("```")[0]
SHOWN = {*JobStatus, STOPPED}
"""How a job stands or has ended."""


def _in_dashboard(name: str) -> list[str]:
    """The words in capitals of a constant of the dashboard."""
    found = re.search(
        rf"\bconst {name}: [^=]+ = ([\[{{].*?[\]}}]);$", DASHBOARD, re.MULTILINE | re.DOTALL
    )
    assert found, f"the dashboard has no constant {name}"
    return re.findall(r"\b[A-Z]{4,}\b", found.group(1))


def test_the_dashboard_knows_which_jobs_have_ended_or_wait() -> None:
    assert set(_in_dashboard("DONE")) == TERMINAL
    assert set(_in_dashboard("WAITS")) == WAITING


def test_the_command_line_has_a_colour_for_each_status() -> None:
    assert set(progress._COLOURS) == SHOWN


def test_the_picture_of_the_architecture_has_each_status() -> None:
    assert set(re.findall(r"\b[A-Z]{4,}\b", PICTURE)) == set(JobStatus)
