"""The coordinator's part when a script goes back for spoiled weights: the probe of a GPU, and the outcome. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from distroml.model import Cause, FailureKind
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.repeats import Repeat, Spoiling
from distroml.model.jobs.evidence.replicas import Comparisons, ScriptFinding
from distroml.model.jobs.incidents import SuspectedGpu
from distroml.model.reports import comparisons_of
from distroml.runtime.coordinator.decisions import RunView, Turn

MAX_FINDING_CHARACTERS = 500


def _reports(run: RunView) -> list[Comparisons]:
    return [*comparisons_of(run.ranks.values())[0].values()]


def _repeats(run: RunView) -> list[Repeat]:
    return [report.repeat for report in _reports(run) if report.repeat]


def is_left_to_repeat(run: RunView, step: int, *, is_over: bool) -> bool:
    """Return whether a warning of weights that were spoiled by ``step`` must wait, since the ranks may yet undo that."""
    if any(not repeat.is_over for repeat in _repeats(run)):
        return True
    sound = [report.repeatable_after for report in _reports(run)]
    return bool(sound) and not is_over and all(last is not None and last < step for last in sound)


def has_met_nan_again(run: RunView) -> bool:
    """Return whether a repeat has shown weights that are not finite, of which no other warning is then needed."""
    clues = (incident.cause.clues for incident in run.job.health.incidents)
    earlier = (known.finding.repeat for known in clues if known and known.finding)
    return any(
        each and each.again and not each.again.is_finite for each in (*earlier, *_repeats(run))
    )


def outcome_of(run: RunView) -> tuple[FailureKind, Spoiling, Repeat] | None:
    """Return the generation's repeat once it is over, with the kind of its anomaly and the fault that counts."""
    if (repeat := next((each for each in _repeats(run) if each.is_over), None)) is None:
        return None
    causes = (incident.cause for incident in reversed(run.job.incidents))
    probed = next((cause.gpu_finding for cause in causes if cause.code is CauseCode.SPOILED), "")
    repeat = replace(repeat, gpu_finding=probed[:MAX_FINDING_CHARACTERS])
    if again := repeat.again:
        return FailureKind.REPLICAS_DIFFER if again.is_finite else FailureKind.SPIKE, again, repeat
    first = repeat.first
    return FailureKind.CORRUPT_STATE if first.is_finite else FailureKind.NOT_FINITE, first, repeat


def with_origins(turn: Turn, run: RunView, cause: Cause, *, owns_hosts: bool) -> Cause:
    """Return the cause of a generation whose ranks go back, with the ranks that began it and their GPUs to probe.

    The GPUs are probed now, because a probe needs memory and they are free. A spare can then replace a faulty one,
    which would otherwise spoil the repeat too.
    """
    repeat = next((each for each in _repeats(run) if not each.is_over), None)
    if cause.code is not CauseCode.SPOILED or repeat is None:
        return cause
    ranks = repeat.first.ranks
    members = [member for member in run.generation.members if ranks == (member.rank,)]
    gpus = tuple(_gpus(turn, run, repeat.first, owns_hosts=owns_hosts))
    return replace(
        cause,
        kind=FailureKind.GPU if gpus else FailureKind.STATE_GONE,
        rank=members[0].rank if members else None,
        node=members[0].node if members else None,
        pid=None,
        gpus=gpus,
        clues=Clues(finding=ScriptFinding(repeat=repeat)),
    )


def _gpus(turn: Turn, run: RunView, first: Spoiling, *, owns_hosts: bool) -> Iterator[SuspectedGpu]:
    """Yield the GPUs of a fault's origins. A script's own word counts only for hosts that it shares with no other job."""
    named = {origin.rank: origin.gpu for origin in first.origins if origin.gpu}
    for member in run.generation.members:
        node = turn.nodes.get(member.node) if member.rank in named else None
        for gpu in (node and node.gpus) or ():
            is_named = owns_hosts and gpu.uuid.endswith(named[member.rank])
            if is_named or gpu.uuid == run.generation.gpu_of(member):
                yield SuspectedGpu(node=member.node, uuid=gpu.uuid, index=gpu.device.index)
