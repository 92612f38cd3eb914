"""Validation and effective values of a job's ``health`` section, which configures the checks for silent failures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from distroml.errors import InvalidSpec
from distroml.spec.fields.sections import AUDIT_EVERY_N_STEPS as AUDIT_EVERY_N_STEPS
from distroml.spec.fields.sections import MAX_SKIP_RANGES as MAX_SKIP_RANGES
from distroml.spec.fields.sections import MIN_SPIKE_WINDOW as MIN_SPIKE_WINDOW
from distroml.spec.fields.sections import Health as Health
from distroml.spec.strategies import mesh_shape

if TYPE_CHECKING:
    from distroml.common.step_ranges import Ranges
    from distroml.spec.fields.job import JobSpec

_DETECTING: Final = ("spike_factor", "spike_min_rise", "spike_window")
ON_DIVERGENCE: Final = {
    "stop": _DETECTING,
    "skip": (*_DETECTING, "max_skips"),
    "rollback": (*_DETECTING, "rollback_before_steps", "rollback_after_steps", "max_rollbacks"),
}
"""Map from each value of ``health.on_divergence`` to the fields that it reads."""


def audit_interval(spec: JobSpec, *, has_own_step: bool = False) -> int:
    """Return the number of steps per audit (a recomputed step), or 0 if the job is not audited.

    Args:
        has_own_step: whether the adapter overrides ``train_step``, which only workers know. Audits are then off by
            default, because they would run that code twice.
    """
    if (interval := spec.health.audit_every_n_steps) is not None:
        return interval
    can_compare = spec.script is None and spec.resources.deterministic_kernels
    return AUDIT_EVERY_N_STEPS if can_compare and not has_own_step else 0


def given_skips(spec: JobSpec) -> Ranges:
    """Return ``health.skip_steps`` as sorted, merged ranges."""
    from distroml.common.step_ranges import merged  # every command imports this module

    return merged(
        entry if isinstance(entry, int) else (entry[0], entry[1])
        for entry in spec.health.skip_steps
    )


def check_health(spec: JobSpec) -> None:
    """Raise ``InvalidSpec`` for health settings that are invalid or could have no effect."""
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
    for entry in spec.health.skip_steps:
        if not isinstance(entry, int) and entry[0] > entry[1]:
            raise InvalidSpec(
                f"health.skip_steps has the range {list(entry)}, which ends before it begins; write [first, last].",
                field="health.skip_steps",
            )


def _check_divergence(spec: JobSpec) -> None:
    health, defaults = spec.health, Health()
    unread = {name for names in ON_DIVERGENCE.values() for name in names}
    for name in sorted(unread.difference(ON_DIVERGENCE.get(health.on_divergence or "", ()))):
        if getattr(health, name) != getattr(defaults, name):
            readers = " or ".join(
                action for action, names in ON_DIVERGENCE.items() if name in names
            )
            raise InvalidSpec(
                f"health.{name} has no effect unless health.on_divergence is {readers}; set that, or leave it out.",
                field=f"health.{name}",
            )
