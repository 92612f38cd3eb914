"""``Health``: how a job looks for failures that do not crash, and what it does about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta, Struct

from distroml.common.step_ranges import Ranges, merged
from distroml.errors import InvalidSpec
from distroml.spec.strategies import MAX_INTERVAL_STEPS

if TYPE_CHECKING:
    from distroml.spec import JobSpec

AUDIT_EVERY_N_STEPS: Final = 100
MAX_SKIP_RANGES: Final = 1000
_WITHOUT_COMMON_STEPS: Final = ("local_sgd", "diloco", "parameter_server")

_Step = Annotated[int, Meta(ge=1, le=1_000_000_000)]
_Range = Annotated[tuple[_Step, ...], Meta(min_length=2, max_length=2)]
"""No tuple of fixed length: in a union with a number that has limits, msgspec crashes the garbage collector."""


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
    skip_steps: Annotated[
        tuple[_Step | _Range, ...],
        Meta(
            max_length=MAX_SKIP_RANGES,
            description="steps whose batches are left out, counted from 1: single ones, or [first, last]",
        ),
    ] = ()


def audit_interval(spec: JobSpec, *, has_own_step: bool = False) -> int:
    """One step in so many is audited; 0: none is.

    Args:
        has_own_step: the adapter has a ``train_step`` of the user's, which an audit would run twice. Only workers know that.
    """
    if (asked := spec.health.audit_every_n_steps) is not None:
        return asked
    can_compare = spec.script is None and spec.resources.deterministic_kernels
    return AUDIT_EVERY_N_STEPS if can_compare and not has_own_step else 0


def given_skips(spec: JobSpec) -> Ranges:
    """``health.skip_steps``, merged and in order."""
    return merged(
        one if isinstance(one, int) else (one[0], one[1]) for one in spec.health.skip_steps
    )


def check_health(spec: JobSpec) -> None:
    """Refuse an option that could not act."""
    _check_skips(spec)
    if spec.health.audit_every_n_steps and not spec.resources.deterministic_kernels:
        raise InvalidSpec(
            "health.audit_every_n_steps compares bits, which differ from pass to pass while "
            "resources.deterministic_kernels is false; leave out one of them.",
            field="health.audit_every_n_steps",
        )


def _check_skips(spec: JobSpec) -> None:
    for one in spec.health.skip_steps:
        if not isinstance(one, int) and one[0] > one[1]:
            raise InvalidSpec(
                f"health.skip_steps has the range {list(one)}, which ends before it begins; write [first, last].",
                field="health.skip_steps",
            )
    if spec.health.skip_steps and spec.distributed.kind in _WITHOUT_COMMON_STEPS:
        raise InvalidSpec(
            f"health.skip_steps needs workers that take each step together, and with the strategy '{spec.distributed.kind}' "
            "each updates its weights before it hears of the others. Leave it out, or use another strategy.",
            field="health.skip_steps",
        )
