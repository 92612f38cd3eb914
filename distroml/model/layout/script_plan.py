"""The plan of a script's run: how a failure restores its state, and why. Pure.

A rank's controller follows the plan. Its worker derives the same one from what the controller has observed, and reports
it for the terminal, the report and the drill.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from distroml.model.layout.obstacles import Obstacle


class Front(StrEnum):
    """What supplies a script's state, position and step boundaries."""

    NONE = "none"
    LOOP = "loop"
    """The script's own loop, marked with ``distroml.epochs``, ``distroml.batches`` or ``distroml.steps``."""
    FRAMEWORK = "framework"
    ELASTIC = "elastic"
    """``distroml.elastic``, which has its own recovery."""


class Restore(StrEnum):
    """The ways in which a script gets its state back after a failure, weakest first."""

    RESTART = "restart"
    """All ranks run the script again, which loads its own checkpoint if it has one."""
    ROLLBACK = "rollback"
    """All ranks go back to a memory snapshot, and repeat the steps since."""
    REPLAY = "replay"
    """The survivors wait, while a new process gets their state and repeats the lost rank's step."""


class Options(NamedTuple):
    """What the user has asked for."""

    in_place: bool
    keeps_state: bool
    """Whether the state is to outlive the processes, in a state directory or with a cluster's job."""
    ranks: int
    may_resize: bool = False
    """Whether the run may go on with another number of ranks."""

    @property
    def needs_snapshots(self) -> bool:
        """Whether the state must be found where no survivor can give it: in a later run, or on other ranks."""
        return self.keeps_state or self.may_resize


class Observed(Struct, frozen=True, gc=False, omit_defaults=True):
    """What a script has done so far in one of its processes."""

    front: Front = Front.NONE
    name: str = ""
    """What the user calls the front, such as ``Trainer``."""
    sharding: str = ""
    """What shards the model, such as ``FSDP``, so that no survivor has the whole state."""
    obstacle: Obstacle | None = None
    """Why the front cannot supply a state any more."""


class Plan(Struct, frozen=True, gc=False):
    """How a script's state is restored after a failure."""

    restore: Restore
    reason: Annotated[str, Meta(description="human-readable reason for this way of restoring")]
    takes_snapshots: Annotated[
        bool, Meta(description="whether the ranks copy their state into memory that outlives them")
    ] = False


def plan_of(options: Options, observed: Observed) -> Plan:
    """Return the best way of restoring that the options allow and the script supports.

    No option ever leads to a weaker plan: ``in_place``, ``keeps_state`` and ``may_resize`` only open ways.
    """
    uses = f"it uses {observed.name or 'a framework'}"
    if observed.obstacle:
        return Plan(Restore.RESTART, observed.obstacle.reason)
    if observed.front is Front.NONE:
        return Plan(Restore.RESTART, "it has neither a marked loop nor a known framework")
    if observed.front is Front.ELASTIC:
        return Plan(Restore.REPLAY, "it uses distroml.elastic")
    if observed.front is Front.LOOP:
        return Plan(Restore.ROLLBACK, uses, takes_snapshots=True)
    if not options.in_place:
        return Plan(Restore.RESTART, f"{uses} without --in-place")
    if observed.sharding:
        return Plan(Restore.ROLLBACK, f"it uses {observed.sharding}", takes_snapshots=True)
    if options.ranks > 1:
        reason = f"{uses} with --in-place"
        return Plan(Restore.REPLAY, reason, takes_snapshots=options.needs_snapshots)
    if options.needs_snapshots:
        return Plan(Restore.ROLLBACK, "it has only one rank", takes_snapshots=True)
    return Plan(Restore.RESTART, "it has only one rank, so none would survive")
