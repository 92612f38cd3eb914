"""Notes in a finished run's reason about non-finite values and bitwise reproducibility. Pure."""

from __future__ import annotations

from distroml.common.text.shortening import shortened
from distroml.model import Job, Result
from distroml.model.nodes.platforms import round_alike
from distroml.model.reports import first_not_finite
from distroml.runtime.coordinator.decisions import RunView

MAX_PLATFORMS_BYTES = 400
"""The size limit of the note on platforms; the job's result lists them all."""


def remarks_on(run: RunView, result: Result | None) -> str:
    """Return the notes on numerics to append to a run's final reason, each preceded by a semicolon."""
    seen = run.job.not_finite_step or first_not_finite(run.ranks.values())
    step = result.not_finite_step if result else seen
    remarks = (
        f"the loss was first not finite at step {step}" if step else "",
        _checkpoints_text(run.job),
        _platforms_text(result) if result else "",
    )
    return "".join(f"; {remark}" for remark in remarks if remark)


def _checkpoints_text(job: Job) -> str:
    newest, finite = job.newest_checkpoint(), job.newest_finite_checkpoint()
    if newest is None or newest is finite:
        return ""
    if finite is None:
        return "none of its checkpoints is finite"
    known = "last finite checkpoint" if finite.finite else "last checkpoint that may be finite"
    return (
        f"its {known}, of step {finite.step}, is kept, and that of step {newest.step} is not finite"
    )


def _platforms_text(result: Result) -> str:
    if round_alike(use.platform for use in result.platforms):
        return ""
    uses = (
        f"{use.platform} in steps {use.first_step} to {use.last_step or result.step}"
        for use in result.platforms
    )
    text = f"its exact result depends on hosts that round differently: {' and '.join(uses)}"
    return shortened(text, MAX_PLATFORMS_BYTES)
