"""Commands with which the coordinator records the results of the ranks' health checks."""

from __future__ import annotations

from distroml.model import Culprit
from distroml.model.commands.base import Command
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.health import Anomaly


class RecordAnomaly(Command, frozen=True, gc=False, kw_only=True):
    """Record an anomaly as an incident, at most once, and apply its remedy.

    The command is not fenced by generation, because a damaged state stays damaged in the generations that inherit it.
    """

    job_id: str
    anomaly: Anomaly
    highest_step: int = 0
    """Steps that the present ranks have completed."""
    culprits: tuple[Culprit, ...] = ()
    """The suspects' processes, if they must be replaced."""
    can_spare_gpus: bool = False
    """Whether the job could continue immediately without the suspects' GPUs."""
    why_they_stay: str = ""
    """The reason why suspects that should move to other hosts cannot do so now."""
    clues: Clues | None = None
    """The evidence for a warning about a script."""


class ReadmitHost(Command, frozen=True, gc=False, kw_only=True):
    """Lift a node's expired exclusions."""

    name: str
    now: float
    """The leader's time, in Unix seconds."""
