"""A worker's part in recovery in place: whether its script stays, joins survivors, or makes all ranks restart."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from distroml.model.layout.obstacles import GivenUp, NotWarm, Obstacle
from distroml.runtime.control.messages import Join
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.worker.processes.addresses import Offer, given_up
from distroml.runtime.script.worker.processes.manager import ProcessManager
from distroml.runtime.script.worker.progress.staying import (
    as_script_sees,
    why_not_in_place,
    why_not_joining,
)
from distroml.runtime.script.worker.progress.tracker import ScriptProgress
from distroml.runtime.script.worker.survivors import versions
from distroml.runtime.script.worker.survivors.relay import Relay


class Survival:
    """A worker's decisions about recovery in place for one rank in one generation.

    Args:
        in_place: the job requests recovery in place, and the script does not use ``distroml.elastic``.
        kill: kills the script.
    """

    def __init__(
        self,
        join: Join,
        manager: ProcessManager,
        relay: Relay,
        progress: ScriptProgress,
        kill: Callable[[], None],
        *,
        in_place: bool,
    ) -> None:
        self._join, self._manager, self._relay = join, manager, relay
        self._progress, self._kill = progress, kill
        self.in_place = in_place
        self.is_newcomer = False
        """Whether the script is a new process among the survivors of a job that recovers in place."""
        self._has_survivors = False
        self._comparison: versions.Comparison | None = None
        self._said: set[str] = set()

    @property
    def holds_state(self) -> bool:
        return self._has_caught_up and self._relay.attached

    @property
    def is_loading(self) -> bool:
        """Whether the script is a replacement process that has not reached the survivors' step yet."""
        return self.is_newcomer and self._manager.program is not None and not self._has_caught_up

    @property
    def is_plain(self) -> bool:
        """Whether the job requests recovery in place, but the script has not reached a step boundary or has disabled
        it.
        """
        return self.in_place and bool(self._progress.fallback or not self._has_caught_up)

    @property
    def _has_caught_up(self) -> bool:
        return self._manager.program is not None and self._manager.program.has_caught_up

    def keeps_script(self) -> bool:
        """Return whether the previous generation's script process can continue in this generation."""
        if self._manager.await_shutdown():  # a launcher also mends its directory before it answers
            return False
        if not self.in_place:
            return self._relay.keeps(self._join)
        # A script without the state would be mistaken for a survivor, and all ranks would train from scratch.
        own = replace(self._join, local_rank=self._manager.local_rank)
        return self.holds_state and self._relay.is_parked_as(own)

    def decide(self, offers: list[Offer], ranks_before: int) -> tuple[list[Offer], Join]:
        """Decide which scripts continue, identically on all ranks, and kill this one if all must restart.

        Return the updated offers, and the rank assignment as the script should see it.

        Args:
            ranks_before: the size of this worker's last generation. No script outlasts a change (``keeps_script``).
        """
        if len(offers) > 1 and offers[0].store:
            self._comparison = versions.Comparison(offers[0].store)
        if any(offer.survivor and not offer.holds_state for offer in offers):  # distroml.elastic
            self.in_place = False
        if not self.in_place:
            return offers, self._join
        if obstacle := given_up(self._join, offers):
            self._kill()
            offers = [replace(offer, survivor=False) for offer in offers]
        is_restart = self._join.generation > 1
        is_expected = self._join.has_kept_state or any(offer.has_fallen_back for offer in offers)
        if any(offer.survivor for offer in offers):
            self.is_newcomer, self._has_survivors = self._manager.program is None, True
        elif self._join.rank == 0 and ranks_before != self._join.world_size:
            say(f"distroml: all ranks restart, since their number changes from {ranks_before} to {self._join.world_size}")  # fmt: skip
        elif is_restart and self._join.rank == 0 and (obstacle or not is_expected):
            obstacle = obstacle or GivenUp.NO_SURVIVOR()
            has_snapshots = self._manager.may_resize and any(offer.has_arenas for offer in offers)
            source = "" if has_snapshots else " from what the script has saved"
            say(f"distroml: all ranks restart{source}: {obstacle}")
        local_ranks = [offer.local_rank if offer.survivor else None for offer in offers]
        return offers, as_script_sees(self._join, local_ranks)

    def kill_if_restart_needed(self, error: str = "") -> Obstacle | None:
        """Kill the script if all ranks must restart, and return why.

        ``error`` is the error with which the script exited, if any. The other ranks learn the reason at the next
        rendezvous.
        """
        obstacle = self._compare_code() or self._relay.restarting
        if not obstacle and self.is_newcomer:
            obstacle = why_not_joining(self._progress, error)
        if obstacle:
            self._manager.folder.pause()
            self._kill()
            self._manager.last_start = replace(self._manager.last_start, given_up=obstacle)
        return obstacle

    def give_up_rehearsals(self) -> Obstacle | None:
        """If the script is a warm process that could not catch up, start no more of those, and return why."""
        manager, program = self._manager, self._manager.program
        if not (self.is_newcomer and program is not None and program.refusal):
            return None
        manager.standby.rehearsal.bar(NotWarm.LAST_ONE_FAILED(cause=program.refusal))
        return program.refusal

    def risk(self, *, has_ended: bool) -> Obstacle | None:
        """Return why a failure would restart the script although its job requests recovery in place, or None."""
        program = self._manager.program
        if not self.in_place or program is None or self.is_loading:
            return None
        fallback = why_not_in_place(
            self._progress, has_attached=self._relay.was_used, has_ended=has_ended
        )
        self._manager.has_fallen_back = bool(fallback) or program.rolls_back
        return fallback or program.risk

    def _compare_code(self) -> Obstacle | None:
        """Name the files in which the script differs from other ranks or starts, and return why all ranks must restart.

        Only a generation with survivors restarts. The next one has none, so restarts cannot follow one another.
        """
        if (program := self._manager.program) is None:
            return None
        conflicts = self._comparison.poll([*program.code.values()]) if self._comparison else []
        may_restart = self.in_place and self._has_survivors
        obstacle, warning = versions.verdict(conflicts, may_restart=may_restart)
        news = versions.news_of(program.code, self._manager.earlier_code, program.reimported)
        for text in {warning, news} - self._said - {""}:
            self._said.add(text)
            if self._manager.launcher is not None:
                self._manager.launcher.warn(text)
            else:
                say(f"distroml: {text}")
        return obstacle
