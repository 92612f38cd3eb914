"""Messages that explain which variables a failure would lose, and how to fix that."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from distroml.model.layout.obstacles import Obstacle

MAX_NAMED = 5
MAX_NAME_CHARS = 60

_AGREE = "make it the same on all ranks"
NOT_CARRIED: Final = Obstacle(
    "changes outside of the training state",
    "if it is the same on all ranks, keep it in state.values",
)
NOT_UNDONE: Final = Obstacle(
    "is too large to be put back if a step is cut short", "change it after dist.backward"
)
TOO_LARGE: Final = Obstacle(
    "is too large to be saved", "keep it in an attribute of the adapter that has a state_dict"
)
TOO_LARGE_TO_MIRROR: Final = Obstacle(
    "differs by rank and is too large to be copied in each step",
    f"if later steps use it, keep it smaller or {_AGREE}",
)
NOT_MIRRORED: Final = Obstacle(
    "differs by rank",
    f"if later steps use it, train with data_parallel and without error feedback, or {_AGREE}",
)
CHANGES_LATE: Final = Obstacle(
    "differs by rank and changes after dist.backward, so its last change has no copy until the step ends",
    "if later steps use it, change it before dist.backward",
)
LATE_BUFFER: Final = Obstacle(
    "is a buffer that each rank changes after dist.backward", "change it before dist.backward"
)
MAY_SHRINK: Final = Obstacle(
    "needs a rank for each logical shard, while the job may go on with fewer",
    "remove resources.min_workers",
)


def of_obstacle(obstacle: str) -> Obstacle:
    """Return the risk report for a variable that cannot be copied for the reason ``obstacle``."""
    return Obstacle(
        obstacle, "create it in build_model, of numbers, tensors, containers or your own objects"
    )


def summary(risks: Mapping[Any, Obstacle], failure: str) -> Obstacle | None:
    """Combine the per-variable risks, or the tracker's ``failure``, into one risk for the protection status."""
    if not risks:
        reason = f"it might lose variables that cannot be watched ({failure})"
        return Obstacle(reason, "keep what steps change in state.values") if failure else None
    first, *others = sorted(risks, key=lambda variable: risks[variable] == CHANGES_LATE)
    more = f", and also {named(others)}" if others else ""
    reason = f"it could lose {named([first])}, which {risks[first].reason}{more}"
    return Obstacle(reason, risks[first].advice)


def hook_warning(hooked: Iterable[str]) -> str:
    """Return the warning about layers or parameters on which a step has left a hook."""
    return (
        f"distroml: warning: a step has registered a hook on {named(hooked)}. Hooks are neither saved nor rolled back. "
        "Unless a flag of its own guards the hook, micro-batches may register it again, and a new worker may lack it. "
        "Register it in build_model, and let the hook decide when to act."
    )


def named(variables: Iterable[object]) -> str:
    """List the names of some variables, and count the others."""
    names = [f"'{str(variable)[-MAX_NAME_CHARS:]}'" for variable in variables]
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[:MAX_NAMED]) + more
