"""Verdicts on hangs: which rank keeps the others waiting, and where all of them stand."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import counted, numbered
from distroml.model import Cause, FailureKind, Incident
from distroml.model.jobs.evidence.causes import CAUSES, CauseCode
from distroml.model.jobs.evidence.stacks import (
    Activity,
    Collective,
    Holdup,
    HoldupKind,
    Place,
    ProcessState,
    Spot,
    Stacks,
    Standing,
)
from distroml.model.nodes.gpus import short_uuid
from distroml.runtime.accelerators.health.device_errors import TIMED_OUT
from distroml.runtime.inspection.holdups.finding import WAITING, holdup_in
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

MAX_FRAME_CHARS: Final = 78
_PROOFS: Final[dict[CauseCode | None, str]] = {
    CauseCode.SUSPENDED: "is suspended, by a signal or a debugger",
    CauseCode.UNRESPONSIVE: "hangs, and its process does not respond",
    CauseCode.NOT_ADOPTED: "hangs, and its process does not respond",
    CauseCode.NOT_WAITING: "hangs outside of any collective",
}
"""The causes whose rank is more than a guess, and what they say about it."""
_SOME_COLLECTIVE: Final = "a collective"
_SAME_CALLS: Final = "All ranks of a group must call the same collectives in the same order"
_SAME_BATCHES: Final = "give all ranks the same number of batches"


def explain(incident: Incident, setting: Setting) -> Verdict | None:
    """Return the verdict on a hang or on a collective that others have left for good, or None for any other incident."""
    cause = incident.cause
    stacks = cause.stacks or Stacks()
    if cause.kind is not FailureKind.HANG and not (
        cause.kind is FailureKind.EXIT and stacks.holdup
    ):
        return None
    holdup = stacks.holdup or _of_stacks_alone(stacks, cause)
    verdict = verdict_from(holdup, setting)
    proof = _PROOFS.get(cause.code)
    if not holdup.ranks and cause.rank is not None and proof:
        summary, advice = f"{setting.who([cause.rank])} {proof}", "Look at that rank's last output."
        verdict = setting.verdict(VerdictKind.HANG, [cause.rank], summary, verdict.evidence, advice)
    elif not holdup.ranks and cause.rank is not None and cause.code is CauseCode.TIMEOUT:
        summary = f"{setting.who([cause.rank])} kept the others waiting until they timed out"
        verdict = setting.verdict(VerdictKind.HANG, [cause.rank], summary, verdict.evidence)
    trigger, remedy = _ending(cause, setting)
    may_be_slow = holdup.kind in (HoldupKind.NOBODY_WAITS, HoldupKind.TOO_LATE) or (
        holdup.kind is HoldupKind.LATE
        and holdup.places[0].standing.state is not ProcessState.STOPPED
    )
    # Without a limit of the user's, a slow link or a long kernel may have been taken for a hang.
    may_be_slow |= holdup.kind is HoldupKind.ARRIVED and setting.spec.hang_limit_s is None
    advice = f"{verdict.advice} {remedy}".strip() if may_be_slow else verdict.advice
    return replace(verdict, evidence=(*trigger, *verdict.evidence), advice=advice)


def verdict_from(holdup: Holdup, setting: Setting) -> Verdict:
    """Return the verdict on ranks that make no progress. Its evidence only describes, so it suits a healthy job too."""
    evidence = [line for place in holdup.places for line in _lines(place, holdup, setting)]
    if holdup.others:
        evidence.append(f"Not shown: {counted(holdup.others, 'rank')} at other places.")
    summary, advice = _conclusion(holdup, setting)
    return setting.verdict(VerdictKind.HANG, holdup.ranks, summary, evidence, advice)


def _of_stacks_alone(stacks: Stacks, cause: Cause) -> Holdup:
    """Return the holdup of an incident that has none, as far as its stacks agree with its cause."""
    ranks = {rank for stack in stacks.stacks for rank in stack.ranks}
    ranks |= {rank for silent in stacks.unanswered for rank in silent.ranks}
    if not ranks:
        return Holdup(kind=HoldupKind.UNCLEAR)
    holdup = holdup_in(stacks, ranks)
    is_sure = holdup.ranks == (cause.rank,) or "or another one" in (cause.error or "")
    if holdup.ranks and (stacks.left_out or not is_sure):
        return replace(holdup, kind=HoldupKind.UNCLEAR, ranks=())
    return holdup


def _ending(cause: Cause, setting: Setting) -> tuple[list[str], str]:
    """Return the evidence on what has ended a hang, and the advice in case the ranks were only slow."""
    error = cause.error or ""
    if timeout := TIMED_OUT.search(error):
        remedy = CAUSES[CauseCode.TIMEOUT].advice
        return ["The script's timeout has ended the wait:", f"  {error[timeout.start() :]}"], remedy
    if still_s := cause.moment and cause.moment.still_s:
        option = "--hang-limit" if setting.is_launched else "hang_limit_s"
        verb = "raise" if setting.spec.hang_limit_s is not None else "set"
        remedy = f"If such a pause is normal, {verb} {option}."
        return [f"No rank has completed a step for {still_s:.0f} s."], remedy
    return [], ""


# --- the summary and the advice ---


def _conclusion(holdup: Holdup, setting: Setting) -> tuple[str, str]:
    places, undecided = holdup.places, "no rank can be blamed"
    match holdup.kind:
        case HoldupKind.LATE:
            return _of_late(holdup, setting)
        case HoldupKind.TOO_LATE:
            return (
                f"{setting.who(holdup.ranks)} came to {_call(places[0])} only after other ranks had timed out in it",
                "Find out what took so long before that line.",
            )
        case HoldupKind.UNEVEN:
            return _of_uneven(holdup, setting)
        case HoldupKind.MISMATCH:
            return _of_mismatch(holdup, setting)
        case HoldupKind.CIRCLE:
            sides = ", ".join(
                f"{setting.who(place.standing.ranks)} in {_call(place)}" for place in places[:2]
            )
            return (
                f"the ranks wait for each other: {sides}",
                f"{_SAME_CALLS}, and each send needs its receive. Compare the lines above.",
            )
        case HoldupKind.ARRIVED if holdup.ranks:
            return _of_gpus_behind(holdup, setting)
        case HoldupKind.ARRIVED:
            stuck = next((place for place in places if not place.awaited), places[0])
            return (
                f"{_call(stuck)} hangs although all of its ranks have entered it; {undecided}",
                "Check the links between the hosts, their firewalls and the devices.",
            )
        case HoldupKind.NOBODY_WAITS if len(places) == 1:
            return (
                f"all ranks hang {_where(places[0].standing)}; no single rank can be blamed",
                "Look at what that line waits for, such as a file system or a server that all ranks use.",
            )
        case HoldupKind.NOBODY_WAITS:
            return (
                f"the ranks hang at different places, and none is seen to wait for another; {undecided}",
                "Look at the lines above, starting with the first.",
            )
    unknown = (place.standing for place in places if place.standing.activity is Activity.UNKNOWN)
    if silent := [rank for standing in unknown for rank in standing.ranks]:
        return (
            f"the ranks hang, and {setting.who(silent)} gave no stack; the evidence does not show who is at fault",
            "Look at the last output of the ranks without a stack, and at their hosts.",
        )
    return "the ranks hang, and the evidence does not show which is at fault", ""


def _of_late(holdup: Holdup, setting: Setting) -> tuple[str, str]:
    standing, who = holdup.places[0].standing, setting.who(holdup.ranks)
    is_one = len(holdup.ranks) == 1
    are, hang = ("is", "hangs") if is_one else ("are", "hang")
    spot = standing.loader or standing.spot
    advice = f"Find out why {_position(spot) if spot.site else 'that code'} does not return."
    if standing.state is ProcessState.STOPPED and standing.loader is None:
        what, advice = f"{are} suspended, by a signal or a debugger", "Find out what suspended it."
    elif standing.ranks != holdup.ranks:
        what, advice = f"{hang} at different places", "Find out what these lines wait for."
    elif standing.activity is Activity.ENDING and standing.error:
        what = f"raised {standing.error.partition(':')[0]}, and then hung instead of exiting"
        advice = "Fix that error. A rank that has failed should exit without waiting for anything."
    elif standing.activity is Activity.DEBUGGER:
        what, advice = f"{are} in a debugger {_where(standing)}", "Remove the breakpoint."
    elif standing.state is ProcessState.RUNNING and standing.activity is not Activity.LOADER:
        what, advice = f"{are} still computing {_where(standing)}", "Check whether that code ends."
    else:
        what = f"{hang} {_where(standing)}"
        what += ", with the GIL held" if standing.state is ProcessState.HOLDS_GIL else ""
        if standing.activity is Activity.LOADER and standing.loader is None:
            advice = "Run with num_workers=0 to see where the loading stops."
    return f"{who} {what}{_meanwhile(holdup)}", advice


def _of_gpus_behind(holdup: Holdup, setting: Setting) -> tuple[str, str]:
    place, is_one = holdup.places[0], len(holdup.ranks) == 1
    standing, subject = place.standing, "the GPU" if is_one else "the GPUs"
    which = f" ({standing.device}, {short_uuid(standing.gpu)})" if is_one and standing.gpu else ""
    return (
        f"{subject} of {setting.who(holdup.ranks)}{which} never arrived at {_call(place)}, in which other GPUs wait",
        CAUSES[CauseCode.DEVICE].advice,
    )


def _meanwhile(holdup: Holdup) -> str:
    """Return the clause that says where the other ranks wait, or an empty string if they do not."""
    waiting = [place for place in holdup.places if _waits(place)]
    if not waiting:
        return ""
    ranks = [rank for place in waiting for rank in place.standing.ranks]
    calls = {*map(_call, waiting)}
    who = "the others" if holdup.others else numbered("rank", ranks)
    wait = "waits" if len(ranks) == 1 and not holdup.others else "wait"
    if all(place.standing.state is ProcessState.FAILED for place in waiting):
        wait = "waited"
    is_named = len(calls) == 1 and _SOME_COLLECTIVE not in calls
    return f", while {who} {wait}" + (f" in {calls.pop()}" if is_named else "")


def _of_uneven(holdup: Holdup, setting: Setting) -> tuple[str, str]:
    ended = [r for place in holdup.places if not _waits(place) for r in place.standing.ranks]
    advice = f"{_SAME_CALLS}: {_SAME_BATCHES}, and look for a break or return that only some reach."
    if holdup.ranks and not {*holdup.ranks} & {*ended}:
        entered = f"{setting.who(holdup.ranks)} entered {_call(holdup.places[0])}"
        return f"{entered} after the other ranks had reached the end of the script", advice
    who = setting.who(holdup.ranks or ended)
    return f"{who} reached the end of the script{_meanwhile(holdup)}", advice


def _of_mismatch(holdup: Holdup, setting: Setting) -> tuple[str, str]:
    sides = [place for place in holdup.places if place.collective is not None]
    first = sides[0]
    other = next((place for place in sides if place.collective != first.collective), first)
    is_same_call = _call(first) == _call(other)
    one, another = (
        f"{_call(place)} of {place.collective.tensors}"
        if is_same_call and place.collective and place.collective.tensors
        else _call(place)
        for place in (first, other)
    )
    advice = f"{_SAME_CALLS}, with the same sizes. Look for one that only some ranks reach, and {_SAME_BATCHES}."
    if holdup.ranks == first.standing.ranks:
        at = f" at {_position(first.standing.spot)}" if first.standing.spot.site else ""
        others = numbered("rank", other.standing.ranks)
        return (
            f"{setting.who(holdup.ranks)} entered {one}{at} where {others} entered {another}",
            advice,
        )
    who, others = setting.who(first.standing.ranks), setting.who(other.standing.ranks)
    return f"the ranks are in different collectives: {who} in {one}, {others} in {another}", advice


def _where(standing: Standing) -> str:
    if standing.loader is not None and standing.state is ProcessState.STOPPED:
        return "on a DataLoader worker that is suspended"
    if standing.loader is not None:
        return f"on a DataLoader worker that is stuck {_at(standing.loader)}"
    if standing.activity is Activity.LOADER:
        return f"on a DataLoader {_at(standing.spot)}"
    return _at(standing.spot)


def _at(spot: Spot) -> str:
    if not spot.site:
        return "outside of Python code"
    function = spot.site.rpartition(" in ")[2]
    return (
        f"at {_position(spot)}" if function == "<module>" else f"in {function} ({_position(spot)})"
    )


def _position(spot: Spot) -> str:
    return spot.site.rpartition(" in ")[0].rpartition("/")[2]


# --- the evidence ---


def _lines(place: Place, holdup: Holdup, setting: Setting) -> Iterator[str]:
    """Describe the ranks at one place. Only the first place has all of its frames."""
    standing = place.standing
    doing = _doing(place)
    if holdup.kind is HoldupKind.ARRIVED and standing.ranks[0] in holdup.ranks:
        call = _described(place.collective, place) if place.collective else _call(place)
        doing = f"has queued {call}, which its GPU has not started"
    yield f"{_upper(setting.who(standing.ranks))}: {doing}"
    is_first = place is holdup.places[0]
    spot = standing.loader if standing.loader is not None else standing.spot
    if is_first:
        yield from (f"  {_shortened(frame)}" for frame in spot.frames)
    elif spot.site:
        yield f"  {_shortened(spot.site)}"
    if spot.line and (is_first or not _waits(place)):
        yield f"    {spot.line}"
    if standing.error and standing.state is not ProcessState.FAILED:
        yield f"  after {standing.error}"


def _doing(place: Place) -> str:
    standing = place.standing
    if _waits(place):
        verb = "gave up waiting" if standing.state is ProcessState.FAILED else "waiting"
        if standing.failed_at_once and place.collective is not None:
            return f"failed as soon as it entered {_described(place.collective, place)}"
        if standing.activity is Activity.UNKNOWN and place.collective is None:
            return verb if TIMED_OUT.search(standing.error) else "ended with an error"
        if standing.activity is Activity.MAY_WAIT and place.collective is None:
            return verb if standing.state is ProcessState.FAILED else "probably waiting for others"
        call = _described(place.collective, place) if place.collective else _call(place)
        awaited = f" for {numbered('rank', place.awaited)}" if place.awaited else ""
        return f"{verb}{awaited} in {call}"
    state = {
        ProcessState.RUNNING: "computing",
        ProcessState.DISK: "waiting for a disk or a driver",
        ProcessState.HOLDS_GIL: "one thread holds the GIL",
        ProcessState.STOPPED: "suspended",
        ProcessState.FINISHED: "finished",
    }.get(standing.state, "idle")
    if standing.loader is not None:
        state = f"waiting for a DataLoader worker, which is {state.replace('idle', 'blocked')}"
    elif standing.activity is Activity.LOADER:
        state = "waiting for a DataLoader"
    elif standing.activity is Activity.DEBUGGER:
        state = "in a debugger"
    elif standing.activity is Activity.ENDING and standing.state is not ProcessState.FINISHED:
        state = "at the end of the script"
    elif standing.activity is Activity.UNKNOWN:
        return "gave no stack" if standing.state is ProcessState.ASLEEP else state
    elif standing.state is ProcessState.ASLEEP:
        state = "using no CPU"
    return state + (f"; has not entered {_described(place.missed, place)}" if place.missed else "")


def _described(collective: Collective, place: Place) -> str:
    number = f" #{collective.number}" if collective.number else ""
    tensors = f" of {collective.tensors}" if collective.tensors else ""
    group = f" (group of {numbered('rank', place.group)})" if place.group else ""
    return f"{collective.name}{number}{tensors}{group}"


def _call(place: Place) -> str:
    if place.collective is not None:
        return place.collective.name
    is_message = place.standing.activity is Activity.MESSAGE
    return place.standing.call or ("a send or receive" if is_message else _SOME_COLLECTIVE)


def _waits(place: Place) -> bool:
    standing = place.standing
    has_failed = standing.state is ProcessState.FAILED
    return place.collective is not None or has_failed or standing.activity in WAITING


def _shortened(frame: str) -> str:
    """Cut a frame's path from the left, since a terminal would cut off its function."""
    return frame if len(frame) <= MAX_FRAME_CHARS else f"...{frame[3 - MAX_FRAME_CHARS :]}"


def _upper(text: str) -> str:
    return text[:1].upper() + text[1:]
