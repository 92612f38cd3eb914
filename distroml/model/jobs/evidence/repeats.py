"""The evidence on weights that were spoiled after a memory snapshot, and on the steps that a script has repeated since."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.model.jobs.evidence.warnings import Step

MAX_ORIGINS: Final = 8
MAX_BATCHES, MAX_INDICES = 4, 32
"""The most batches of a step that are named, and the most samples of each."""

Name = Annotated[str, Meta(max_length=100)]


class Sign(StrEnum):
    """What shows the ranks on which weights were first spoiled."""

    REPLICA = "replica"
    """Their replicas differed from all others."""
    EITHER = "either"
    """They have the only two replicas, which differed."""
    LOSS = "loss"
    GRADIENTS = "gradients"
    """Their own gradients were not finite before they were summed, although their loss was."""


class Origin(Struct, frozen=True, gc=False, array_like=True):
    """A rank on which weights were first spoiled."""

    rank: int
    gpu: Name = ""
    """The UUID of the GPU that it trains on, as torch gives it."""


class StepBatch(Struct, frozen=True, gc=False, array_like=True):
    """A batch that a rank has taken from a loader."""

    rank: int
    number: int
    """Its number in the loader's pass, from 1."""
    size: int = 0
    indices: Annotated[tuple[Name, ...], Meta(max_length=MAX_INDICES)] = ()
    """The first indices that the sampler gave for it. A stream has none."""


class Spoiling(Struct, frozen=True, gc=False, kw_only=True):
    """Weights that are no longer finite, or a replica that has departed from the others."""

    is_finite: bool
    good_step: Step
    """The step of the last snapshot, at which they were sound."""
    step: Step
    """The first step after which they were seen to be spoiled."""
    sign: Sign | None = None
    """None if nothing shows where it began, or it began on all ranks."""
    sign_step: Step = 0
    origins: Annotated[tuple[Origin, ...], Meta(max_length=MAX_ORIGINS)] = ()
    origin_count: int = 0
    """The number of ranks that show a sign. Only the first of them are among the ``origins``."""
    parameter: Name = ""
    batches: Annotated[tuple[StepBatch, ...], Meta(max_length=MAX_BATCHES)] = ()
    """The batches of ``step``, on the origins or else on the first ranks."""

    @property
    def ranks(self) -> tuple[int, ...]:
        return tuple(origin.rank for origin in self.origins)


class Repeat(Struct, frozen=True, gc=False, kw_only=True):
    """The steps that a script repeats to see whether its weights are spoiled again."""

    first: Spoiling
    is_over: bool = False
    again: Spoiling | None = None
    """What has recurred, if anything has."""
    is_exact: bool = True
    """Whether the script's kernels give the same bits each time."""
    is_kept: bool = False
    """Whether the last sound state was handed to a state directory."""
    gpu_finding: Annotated[str, Meta(max_length=500)] = ""
    """The result of probing the origins' GPUs before the repeat."""

    @property
    def has_passed(self) -> bool:
        return self.is_over and self.again is None
