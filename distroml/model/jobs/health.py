"""Failures that do not crash: what ranks find, and what the log keeps of it for later generations."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from distroml.model.jobs.incidents import FailureKind

HEALTH_LEVEL: Final = 15
MAX_EVIDENCE_BYTES: Final = 4096


class Remedy(StrEnum):
    """What an anomaly asks of the coordinator."""

    NONE = "none"
    """The ranks have dealt with it, and train on."""
    MOVE = "move"
    """They train on, and the suspects are to leave their hosts by a planned change."""
    RESTART = "restart"
    """They have left the generation with a sound state. The suspects get new processes."""
    ROLL_BACK = "roll_back"
    """They have left it, and neither their state nor a checkpoint after ``Anomaly.trusted_step`` may be used."""
    STOP = "stop"
    """They have left it, and the job fails."""


class Suspect(Struct, frozen=True, gc=False, kw_only=True):
    """A rank that an anomaly is blamed on."""

    rank: int
    node: str
    gpu: str = ""
    """Its UUID, if the rank has one."""


class Anomaly(Struct, frozen=True, gc=False, kw_only=True):
    """What the ranks of a generation have found. All of them report the same."""

    kind: FailureKind
    generation: int
    step: int
    """The step in or after which it was found, counted from 1."""
    reason: str
    suspects: tuple[Suspect, ...] = ()
    """Empty if no host is at fault, or it is not known which."""
    is_faulty: bool = False
    """The suspects err repeatedly, so their hosts or GPUs are set aside. Otherwise they get a mark."""
    remedy: Remedy = Remedy.NONE
    trusted_step: int = 0
    """For a rollback: the newest step whose state is not affected."""
    skips: tuple[tuple[int, int], ...] = ()
    """The first and last of steps whose batches the run leaves out from now on."""
    evidence: bytes = b""
    """What the ranks need to compare a replay with, in an encoding of their own; see ``MAX_EVIDENCE_BYTES``."""

    @property
    def key(self) -> tuple[int, int, FailureKind]:
        """Tells it from the run's others."""
        return self.generation, self.step, self.kind


class RunHealth(Struct, frozen=True, gc=False, kw_only=True):
    """What earlier anomalies mean for the ranks of a generation."""

    valid_since: int = 0
    """The first generation after the last rollback. A state from an earlier one is dropped."""
    rollbacks: tuple[Anomaly, ...] = ()
    """Those that caused the newest rollbacks, the oldest first."""
    skips: tuple[tuple[int, int], ...] = ()
    """Those of all anomalies, merged and in order."""
    audits_all: bool = False
    """A rank is on a faulty host for lack of others, so every step is audited."""
