"""Conversion of a drain's time limit to the absolute deadline that is stored in the Raft log."""

from __future__ import annotations

import time
from typing import Final

from distroml.errors import InvalidRequest, NotBuilt
from distroml.http.services import Services
from distroml.model.levels import Feature

MAX_DEADLINE_S: Final = 86_400


def deadline_of(
    services: Services, node: str, within_s: float | None, *, drain: bool
) -> float | None:
    """Return the time ``within_s`` seconds from now on the clock of ``node``, or None if ``within_s`` is None.

    Using that node's clock makes the deadline independent of clock skew.

    Raises:
        InvalidRequest: a deadline was given for undoing a drain.
        NotBuilt: some nodes may not support deadlines yet.
    """
    if within_s is None:
        return None
    if not drain:
        raise InvalidRequest("A drain that is undone has no deadline.", field="deadline_s")
    if services.state().level < Feature.DRAIN_DEADLINES:
        raise NotBuilt(
            "A drain cannot have a deadline while the cluster is being upgraded. End that with 'distroml upgrade "
            "finish', or drain without one.",
            field="deadline_s",
        )
    observed = services.observed().get(node)
    return (observed.report.at + observed.age_s if observed else time.time()) + within_s
