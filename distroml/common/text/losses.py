"""Messages about the progress that a failure would lose, shared by scripts, nodes and the command line."""

from __future__ import annotations

import re

MAX_KINDS = 16
"""The most messages of different kinds that are remembered for one job."""
COSTS = "a failure now would cost"
NOT_IN_PLACE = "this script does not recover in place, and restarts after a failure"
NO_SNAPSHOTS = "this script takes no snapshots in memory"
FROM_MEMORY = "all ranks would restart from a snapshot in memory"


def cost_text(
    loses: str,
    save_step: int | None,
    reason: str,
    restore: str | None = None,
    *,
    may_change_result: bool = False,
) -> str:
    """Describe what a failure would cost, as in ``the steps since the save of step 40``.

    The arguments come from the job's ``protection`` summary, and ``restore`` from its plan. A node of release 0.5.0
    reports no plan, and begins the reason for a rollback with fixed words.
    """
    save = "the last save" if save_step is None else f"the save of step {save_step}"
    cost = f"the steps since {save}" if loses == "steps_since_save" else loses.replace("_", " ")
    if restore == "rollback" or (restore is None and reason.startswith(FROM_MEMORY)):
        cost = "at most one step" if loses == "no_step" else "the steps since the last snapshot"
    return f"{cost}, and may change the result" if may_change_result else cost


def plan_text(restore: str, reason: str, said: str = "") -> str:
    """Describe a script's plan, as in ``rollback, since it uses marked loops``, without a reason that was ``said``."""
    return restore if reason in said else f"{restore}, since {reason}"


def kind_of(line: str) -> str:
    """Return the line without its numbers and ranks, for comparing messages."""
    return re.sub(r"\d[\d,.]*", "#", re.sub(r" \(on rank \d+\)", "", line))


def add_kind(kinds: set[str], line: str) -> bool:
    """Add the line, without its numbers, to ``kinds``; return False if it is known or the set is full."""
    if is_new := len(kinds) < MAX_KINDS and kind_of(line) not in kinds:
        kinds.add(kind_of(line))
    return is_new
