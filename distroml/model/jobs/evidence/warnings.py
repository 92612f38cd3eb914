"""The evidence for the warnings about scripts: values that are not finite, and ranks that keep the others waiting."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated

from msgspec import Meta, Struct

Step = Annotated[int, Meta(ge=0, le=2**62)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class Course(StrEnum):
    """What became of a training whose loss or weights were not finite."""

    PASSING = "passing"
    """An optimizer was given the gradients of such a loss, and the weights were not seen to be lost."""
    LASTING = "lasting"
    """All later losses were NaN too, and the weights were not seen to be lost."""
    LOST = "lost"
    """The weights are not finite."""


class NotFinite(Struct, frozen=True, gc=False, array_like=True):
    """The steps at which a loss and the weights stopped being finite."""

    course: Course
    loss_step: Step | None = None
    loss: Annotated[str, Meta(max_length=4)] = ""
    """The loss of that step: ``nan``, ``inf`` or ``-inf``."""
    finite_step: Step = 0
    """The last step after which the weights were seen to be finite, or 0."""
    weights_step: Step | None = None
    """The first step after which they were seen not to be."""
    parameters: Annotated[str, Meta(max_length=200)] = ""
    """Which parameters were not finite then, such as ``2 of 148 trained parameters, first head.weight``."""

    @property
    def step(self) -> int:
        """The first step at which anything is known not to have been finite."""
        return min(filter(None, (self.loss_step, self.weights_step)), default=0)


class Numerics(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One rank's report on its losses and weights, in steps that all ranks of its generation count alike."""

    offset: int = 0
    """The difference from these steps to the job's, which not every rank may know."""
    clear_step: Step = 0
    """The last step whose loss is known not to be the beginning of a finding that is still to come."""
    finding: NotFinite | None = None
    is_settled: bool = False
    """Whether the finding is to be reported. Until then, later steps may withdraw it."""
    is_overdue: bool = False
    """Whether the other ranks have had the time to report on the same steps."""
    is_from_metrics: bool = False
    """Whether the finding rests on a loss that the script printed or logged, which may be a mean over all ranks."""


class Pace(Struct, frozen=True, gc=False, array_like=True):
    """One rank's time per step over its recent steps. The first four are medians."""

    step_s: Seconds
    own_s: Seconds
    """The time not spent waiting for other ranks. On a GPU, only the loading during which it ran out of work."""
    loading_s: Seconds
    computing_s: Seconds
    least_own_s: Seconds
    """The own time that three quarters of the steps reached."""
    least_waiting_s: Seconds
    """The wait that three quarters of the steps reached."""
    has_loss: bool
    """Whether the rank computes a loss, which only the last stage of a pipeline does."""
    is_on_gpu: bool


class NotFiniteClues(Struct, frozen=True, gc=False, kw_only=True):
    """What all ranks together know about the first values that were not finite, in the job's steps."""

    finding: NotFinite
    ranks: tuple[int, ...] = ()
    """The ranks whose loss was not finite at the finding's ``loss_step``."""
    finite_ranks: int = 0
    """The number of ranks whose loss was finite in that step."""
    silent_ranks: int = 0
    """The number of ranks of whose loss in that step nothing is known."""
    is_origin: bool = False
    """Whether it is known to have begun on ``ranks``, and not on the others."""
    is_from_metrics: bool = False


class SlowClues(Struct, frozen=True, gc=False, kw_only=True):
    """The ranks that keep the others waiting, with the pace of the slowest and that of a typical other rank."""

    ranks: tuple[int, ...]
    pace: Pace
    usual: Pace
