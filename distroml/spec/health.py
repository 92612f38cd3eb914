"""``Health``: how a job looks for failures that do not crash, and what it does about them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from msgspec import Meta, Struct

from distroml.errors import InvalidSpec
from distroml.spec.strategies import MAX_INTERVAL_STEPS, mesh_shape

if TYPE_CHECKING:
    from distroml.common.step_ranges import Ranges
    from distroml.spec import JobSpec

AUDIT_EVERY_N_STEPS: Final = 100
MAX_SKIP_RANGES: Final = 1000
MIN_SPIKE_WINDOW: Final = 20

_DETECTING: Final = ("spike_factor", "spike_min_rise", "spike_window")
ON_DIVERGENCE: Final = {
    "stop": _DETECTING,
    "skip": (*_DETECTING, "max_skips"),
    "rollback": (*_DETECTING, "rollback_before_steps", "rollback_after_steps", "max_rollbacks"),
}
"""Each with the fields that it reads."""

_Step = Annotated[int, Meta(ge=1, le=1_000_000_000)]
_Range = Annotated[tuple[_Step, ...], Meta(min_length=2, max_length=2)]
"""No tuple of fixed length: in a union with a number that has limits, msgspec crashes the garbage collector."""


class Health(Struct, frozen=True, gc=False, forbid_unknown_fields=True, kw_only=True):
    """Checks for corruption, divergence and slow ranks."""

    compare_every_n_steps: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=MAX_INTERVAL_STEPS,
                description="steps between comparisons of the workers' copies of weights and optimizer state, beside those "
                "before checkpoints; 0: none at all; null: as often as 1 % of the steps' time allows",
            ),
        ]
        | None
    ) = None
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
    on_divergence: (
        Annotated[
            str,
            Meta(
                description="what follows a loss that is not finite, or far above the recent ones: stop, skip or rollback; "
                "null: training goes on"
            ),
        ]
        | None
    ) = None
    spike_factor: (
        Annotated[
            float,
            Meta(
                ge=1,
                le=1e9,
                description="a spike exceeds the usual loss by so many times the largest recent deviation; null: only what "
                "is not finite counts",
            ),
        ]
        | None
    ) = 6.0
    spike_min_rise: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=1e30,
                description="and by at least so much; null: a tenth of the usual loss or of how far it has fallen",
            ),
        ]
        | None
    ) = None
    spike_window: Annotated[
        int,
        Meta(ge=MIN_SPIKE_WINDOW, le=1000, description="how many trained steps count as recent"),
    ] = 100
    max_skips: Annotated[
        int,
        Meta(
            ge=1,
            le=1000,
            description="skip: after so many recent skips the next spike fails the job",
        ),
    ] = 10
    rollback_before_steps: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_INTERVAL_STEPS,
            description="rollback: trained steps before a spike that are undone and skipped",
        ),
    ] = 10
    rollback_after_steps: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_INTERVAL_STEPS,
            description="rollback: steps after a spike that are skipped",
        ),
    ] = 10
    max_rollbacks: Annotated[
        int,
        Meta(
            ge=1,
            le=7,
            description="rollback: after so many recent rollbacks the next spike fails the job",
        ),
    ] = 3
    slow_ranks: (
        Annotated[
            str,
            Meta(
                description="what happens to a rank that keeps the others waiting: move (it leaves a slow host), report or off; "
                "null: move, if the strategy allows it"
            ),
        ]
        | None
    ) = None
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
    from distroml.common.step_ranges import merged  # every command imports this module

    return merged(
        one if isinstance(one, int) else (one[0], one[1]) for one in spec.health.skip_steps
    )


def check_health(spec: JobSpec) -> None:
    """Refuse an option that could not act."""
    _check_skips(spec)
    if spec.health.compare_every_n_steps and spec.resources.workers == 1:
        raise InvalidSpec(
            "health.compare_every_n_steps compares the copies of several workers, and resources.workers is 1; "
            "leave it out, or ask for more workers.",
            field="health.compare_every_n_steps",
        )
    _check_divergence(spec)
    _check_slow_ranks(spec)
    if spec.health.audit_every_n_steps and not spec.resources.deterministic_kernels:
        raise InvalidSpec(
            "health.audit_every_n_steps compares bits, which differ from pass to pass while "
            "resources.deterministic_kernels is false; leave out one of them.",
            field="health.audit_every_n_steps",
        )


def _check_slow_ranks(spec: JobSpec) -> None:
    if spec.health.slow_ranks in (None, "off"):
        return
    if spec.resources.workers == mesh_shape(spec).pipeline * mesh_shape(spec).tensor:
        raise InvalidSpec(
            "health.slow_ranks compares workers that compute different shards of a step, and no two workers of this job "
            "do the same work. Leave it out.",
            field="health.slow_ranks",
        )


def _check_skips(spec: JobSpec) -> None:
    for one in spec.health.skip_steps:
        if not isinstance(one, int) and one[0] > one[1]:
            raise InvalidSpec(
                f"health.skip_steps has the range {list(one)}, which ends before it begins; write [first, last].",
                field="health.skip_steps",
            )


def _check_divergence(spec: JobSpec) -> None:
    health, defaults = spec.health, Health()
    unread = {name for names in ON_DIVERGENCE.values() for name in names}
    for name in sorted(unread.difference(ON_DIVERGENCE.get(health.on_divergence or "", ()))):
        if getattr(health, name) != getattr(defaults, name):
            readers = " or ".join(one for one, names in ON_DIVERGENCE.items() if name in names)
            raise InvalidSpec(
                f"health.{name} has no effect unless health.on_divergence is {readers}; set that, or leave it out.",
                field=f"health.{name}",
            )
