"""Hang detection, which finds the rank that blocks a generation from the agents' reports.

Pure; used by ``reconciler``. A stuck rank stops all others within a step, since they wait for it in a collective. The
only symptom is therefore that no rank advances. The blame goes to a rank whose process is suspended, else one whose
control thread is silent, else one that is busy outside collectives while others wait. Failing that, a likely rank is
replaced without being blamed, and the stacks may then show more (``inspection.holdups``).

The deadline is derived from the job's step times, except during evaluations, which get a fixed limit. A job's
``hang_limit_s`` overrides both.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.reports import StepTiming, WorkerFact, WorkerPhase
from distroml.runtime.control.messages import PULSE_S

NOBODY = "the job hangs"
"""The subject of a hang's reason if no rank is known to be at fault."""
SILENT_S = 4 * PULSE_S
"""The silence after which a worker's control thread is assumed not to be running."""
SIGN_LAG_S = 1.5
"""How late a script's output and work may be noticed: its worker polls them about once a second."""


_BEFORE_TRAINING = frozenset({WorkerPhase.SPAWNING, WorkerPhase.CONNECTING, WorkerPhase.RESTORING})


class HangSettings(Struct, frozen=True, gc=False, kw_only=True):
    """Limits on the time without progress."""

    stopped_grace_s: float = 2.0
    """How long a process may be stopped (a debugger, a job control signal)."""
    steps: float = 10.0
    """The deadline, as a multiple of the job's slowest step."""
    floor_s: float = 10.0
    script_floors: float = 3.0
    """Multiplier of the minimum deadline for scripts, which may wait for anything between two
    steps."""
    ceiling_s: float = 600.0
    """The longest deadline, which also applies to evaluations and before any step has been timed."""
    limit_s: float | None = None
    """The job's ``hang_limit_s``, which overrides the computed deadline."""
    waiting_floors: float = 5.0
    """The least time for which all ranks of a script must be seen to wait, in ``floor_s``, which is the time between two looks."""


class Hang(Struct, frozen=True, kw_only=True):
    """A detected hang and the rank that is blamed for it."""

    rank: int
    code: CauseCode
    description: str
    """A phrase that follows the worker's name, such as ``has been stopped for 2.0 s``."""
    since_s: float
    """The duration of the hang so far, in seconds."""
    only_script: bool = False
    """True if the script hangs but its worker is healthy."""
    is_guess: bool = False
    """True if nothing shows that ``rank`` is at fault. The description is then a whole clause, about no rank."""


def find_hang(
    ranks: Mapping[int, WorkerFact], still_s: float, settings: HangSettings
) -> Hang | None:
    """Return the hang of an adapter's rank that blocks its generation, or None.

    Args:
        ranks: the recently reported state of each rank.
        still_s: the seconds since any rank advanced, or started or finished an evaluation.
    """
    return _stopped(ranks, settings) or _without_progress(ranks, still_s, settings)


def find_idle(
    ranks: Mapping[int, WorkerFact], still_s: float, settings: HangSettings
) -> Hang | None:
    """Return the hang of a script's rank, or None. Computing without steps counts as evaluating.

    Args:
        ranks: the recently reported state of each rank.
        still_s: the seconds since any rank completed a step or printed anything.
    """
    at_work = {rank: fact for rank, fact in ranks.items() if fact.outcome is None}
    hang = _stopped(at_work, settings)
    if hang is None and at_work and all(fact.program_pid for fact in at_work.values()):
        limit_s = _script_deadline_s(at_work, settings, some_ended=len(at_work) < len(ranks))
        hang = _overdue(at_work, still_s, settings) if still_s >= limit_s else None
    if hang is None:
        return None
    return replace(hang, only_script=at_work[hang.rank].silent_s < 2 * PULSE_S)


def _script_deadline_s(
    at_work: Mapping[int, WorkerFact], settings: HangSettings, *, some_ended: bool
) -> float:
    if settings.limit_s is not None:
        return settings.limit_s + SIGN_LAG_S
    if some_ended:  # the remaining ranks either wait for the exited ones or work on alone
        in_vain = all(fact.waiting_s > 0 for fact in at_work.values())
        return settings.floor_s if in_vain else settings.ceiling_s
    return max(deadline_s(at_work, settings), settings.script_floors * settings.floor_s)


def deadline_s(ranks: Mapping[int, WorkerFact], settings: HangSettings) -> float:
    """Return how long a step or an evaluation may take before a rank counts as hung."""
    if settings.limit_s is not None:
        return settings.limit_s
    if any(fact.evaluating for fact in ranks.values()):
        return settings.ceiling_s
    slowest_s = _slowest_step_s([fact.timing for fact in ranks.values() if fact.timing])
    if slowest_s <= 0:
        return settings.ceiling_s
    return min(settings.ceiling_s, max(settings.floor_s, settings.steps * slowest_s))


def _slowest_step_s(timings: list[StepTiming]) -> float:
    """Return the duration of the slowest step, excluding waits for data.

    A rank excludes its own waits, but cannot distinguish a peer's wait from slowness. So if the job reads datasets, the
    lowest value among the ranks is the most accurate.
    """
    slowest_s = [timing.slowest_s for timing in timings if timing.slowest_s > 0]
    reads = any(timing.data_wait_s is not None for timing in timings)
    return min(slowest_s, default=0.0) if reads else max(slowest_s, default=0.0)


def waits_for_data(fact: WorkerFact) -> bool:
    """Return whether a live worker is waiting for a dataset, which suspends hang and start deadlines."""
    return fact.data_waiting_s > 0 and fact.silent_s < SILENT_S and fact.ended_at is None


def find_mute(ranks: Mapping[int, WorkerFact], settings: HangSettings) -> Hang | None:
    """Return a hang for a rank that has been silent since its agent restarted, or None."""
    mute = {
        rank: fact.silent_s
        for rank, fact in ranks.items()
        if fact.phase in _BEFORE_TRAINING and fact.silent_s >= settings.floor_s
    }
    if not mute:
        return None
    rank = max(mute, key=lambda candidate: (mute[candidate], -candidate))
    description = f"hangs: it was silent for {mute[rank]:.1f} s after its agent had started again"
    return Hang(rank=rank, code=CauseCode.NOT_ADOPTED, description=description, since_s=mute[rank])


def _stopped(ranks: Mapping[int, WorkerFact], settings: HangSettings) -> Hang | None:
    worst = max(ranks, key=lambda rank: (ranks[rank].stopped_s, -rank), default=None)
    if worst is None or ranks[worst].stopped_s < settings.stopped_grace_s:
        return None
    stopped_s = ranks[worst].stopped_s
    return Hang(
        rank=worst,
        code=CauseCode.SUSPENDED,
        description=f"has been stopped for {stopped_s:.1f} s",
        since_s=stopped_s,
    )


def _without_progress(
    ranks: Mapping[int, WorkerFact], still_s: float, settings: HangSettings
) -> Hang | None:
    if not ranks or any(fact.phase is not WorkerPhase.TRAINING for fact in ranks.values()):
        return None
    return _overdue(ranks, still_s, settings) if still_s >= deadline_s(ranks, settings) else None


def _overdue(ranks: Mapping[int, WorkerFact], still_s: float, settings: HangSettings) -> Hang:
    """Return the hang for a missed deadline, with advice on changing the limit."""
    hang = _to_blame(ranks, still_s)
    return replace(hang, description=f"{hang.description}; {limit_text(settings.limit_s)}")


def standstill_text(still_s: float) -> str:
    return f"no rank completed a step for {still_s:.1f} s"


def limit_text(limit_s: float | None) -> str:
    """Name a job's ``hang_limit_s``, or advise to set it."""
    if limit_s is None:
        return "to change the limit, set hang_limit_s"
    return f"the job's hang_limit_s is {limit_s:.10g}"


def _to_blame(ranks: Mapping[int, WorkerFact], still_s: float) -> Hang:
    description = f"hangs: {standstill_text(still_s)}"
    silent = [rank for rank, fact in ranks.items() if fact.silent_s >= SILENT_S]
    if silent:
        rank = max(silent, key=lambda candidate: (ranks[candidate].silent_s, -candidate))
        return Hang(
            rank=rank,
            code=CauseCode.UNRESPONSIVE,
            description=f"{description}, and it was silent for {ranks[rank].silent_s:.1f} s",
            since_s=still_s,
        )
    busy = [rank for rank, fact in ranks.items() if fact.waiting_s <= 0]
    unknown = f"{NOBODY}: {standstill_text(still_s)}"
    # A script's collectives are not seen.
    if len(busy) > 1 and (ranks[busy[0]].program_pid or len(busy) == len(ranks)):
        rank = min(busy, key=lambda candidate: (ranks[candidate].step, candidate))
        return Hang(
            rank=rank,
            code=CauseCode.STANDSTILL,
            description=unknown,
            since_s=still_s,
            is_guess=True,
        )
    if busy:
        return Hang(
            rank=min(busy),
            code=CauseCode.NOT_WAITING,
            description=f"{description}, and it was not waiting for the others",
            since_s=still_s,
        )
    last = min(ranks, key=lambda candidate: (ranks[candidate].waiting_s, candidate))
    return Hang(
        rank=last,
        code=CauseCode.STANDSTILL,
        description=f"{unknown}, and all ranks waited",
        since_s=still_s,
        is_guess=True,
    )
