"""``Health``: how a job looks for failures that do not crash, and what it does about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta, Struct

from distroml.errors import InvalidSpec
from distroml.spec.strategies import MAX_INTERVAL_STEPS

if TYPE_CHECKING:
    from distroml.spec import JobSpec

AUDIT_EVERY_N_STEPS: Final = 100


class Health(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Checks for corruption, divergence and slow ranks."""

    audit_every_n_steps: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=MAX_INTERVAL_STEPS,
                description="one step in so many is also computed on other nodes, and compared; 1: all, 0: none; "
                f"null: {AUDIT_EVERY_N_STEPS}, or none if the adapter has its own train_step",
            ),
        ]
        | None
    ) = None
    repeat_not_finite: Annotated[
        bool,
        Meta(
            description="a step whose loss or gradients are NaN or infinite is computed again before the update"
        ),
    ] = True


def audit_interval(spec: JobSpec, *, has_own_step: bool = False) -> int:
    """One step in so many is audited; 0: none is.

    Args:
        has_own_step: the adapter has a ``train_step`` of the user's, which an audit would run twice. Only workers know that.
    """
    if (asked := spec.health.audit_every_n_steps) is not None:
        return asked
    can_compare = spec.script is None and spec.resources.deterministic_kernels
    return AUDIT_EVERY_N_STEPS if can_compare and not has_own_step else 0


def check_health(spec: JobSpec) -> None:
    """Refuse an option that could not act."""
    if spec.health.audit_every_n_steps and not spec.resources.deterministic_kernels:
        raise InvalidSpec(
            "health.audit_every_n_steps compares bits, which differ from pass to pass while "
            "resources.deterministic_kernels is false; leave out one of them.",
            field="health.audit_every_n_steps",
        )
