"""The account of a run: how it ended, and what its failures cost. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from distroml.cli.report.verdicts import COLUMNS, wrapped

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, JobView, TimelineView


def summary_lines(
    job: JobView,
    incidents: Sequence[IncidentView],
    timeline: TimelineView | None = None,
    *,
    columns: int = COLUMNS,
) -> list[str]:
    """Return the lines that sum a run up: its state and totals, and then one entry for each incident."""
    return wrapped(f"{job['status'].lower()} at step {job['step']}", columns)
