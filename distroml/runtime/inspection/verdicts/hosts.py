"""Verdicts on hosts that were lost or have left, and on incidents whose reason says all that is known."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import first_of, numbered
from distroml.model import Cause, FailureKind, Incident
from distroml.model.jobs.evidence.causes import CAUSES, CauseCode
from distroml.model.jobs.evidence.sentences import HOST_LEAVES
from distroml.model.nodes.names import in_users_words, with_hosts
from distroml.runtime.inspection.verdicts.verdict import (
    MAX_NAMED_HOSTS,
    Setting,
    Verdict,
    VerdictKind,
)

_OF_SEVERAL: Final = "Look at what these hosts share, such as a switch or a power supply, and at your scheduler's record of them."


def explain(incident: Incident, setting: Setting) -> Verdict | None:
    """Return the verdict on an incident of a whole host, or None for any other."""
    cause, error = incident.cause, incident.cause.error or ""
    if cause.code is CauseCode.GROWS:
        verdict = restated(incident, setting)
        summary = with_hosts(verdict.summary, setting.launcher_host)
        return replace(verdict, kind=VerdictKind.PLANNED, summary=summary, ranks=(), hosts=())
    if cause.code is CauseCode.SETUP_REPEATED:
        return setting.verdict(VerdictKind.PLANNED, [], error)
    if cause.node is None:
        return None
    nodes = _lost_together(cause, setting) if cause.code is CauseCode.HOST_LOST else {cause.node}
    ranks = [rank for rank, node in setting.nodes.items() if node in nodes]
    hosts = setting.hosts(ranks) or (setting.host(cause.node),)
    is_one = len(hosts) == 1
    who = f"host{'' if is_one else 's'} {first_of(hosts, MAX_NAMED_HOSTS)}"
    who += f", with {numbered('rank', ranks)}," if ranks else ""
    if cause.code is CauseCode.HOST_LEAVES:
        verdict = setting.verdict(VerdictKind.PLANNED, ranks, f"{who} left: {HOST_LEAVES}")
    elif cause.kind is FailureKind.NODE_LEFT:
        verdict = setting.verdict(VerdictKind.PLANNED, ranks, f"{who} {error}")
    elif cause.kind is FailureKind.NODE_LOST and cause.code is CauseCode.HOST_LOST:
        verdict = setting.verdict(
            VerdictKind.HOST_LOST,
            ranks,
            f"{who} {'was' if is_one else 'were'} {error}",
            ["From here, a host that is down looks the same as one that is cut off."],
            CAUSES[CauseCode.HOST_LOST].advice if is_one else _OF_SEVERAL,
        )
    elif cause.kind is FailureKind.NODE_RESTARTED:
        verdict = setting.verdict(VerdictKind.HOST_LOST, ranks, f"{who} {error}")
    else:
        return None
    return replace(verdict, hosts=hosts)


def _lost_together(cause: Cause, setting: Setting) -> set[str | None]:
    """Return a lost node, and those whose ranks have failed in the same way."""
    alike = cause.clues.alike if cause.clues else ()
    return {cause.node, *(setting.nodes[rank] for rank in alike if rank in setting.nodes)}


def restated(incident: Incident, setting: Setting) -> Verdict:
    """Return an incident's own reason as a verdict."""
    cause = incident.cause
    is_blamed = cause.rank is not None and not (cause.clues and cause.clues.is_echo)
    ranks = [cause.rank] if cause.rank is not None and is_blamed else []
    summary = in_users_words(incident.reason, setting.launcher_host)
    return setting.verdict(VerdictKind.OTHER, ranks, summary)
