"""The evidence on whether the ranks of a script train one model, and the findings that follow from it."""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.model.jobs.evidence.repeats import Repeat
from distroml.model.jobs.evidence.warnings import Step

Checksum = Annotated[int, Meta(ge=0, le=2**32 - 1)]
Line = Annotated[str, Meta(max_length=80)]
"""A place in the script, such as ``train.py:12``; empty if it is not known."""
Count = Annotated[int, Meta(ge=0, le=2**31)]

FIRST_STEPS: Final = 20
"""The steps in a row that each rank looks at after a start. Later, it looks only at the powers of two."""


class Route(StrEnum):
    """How the forward passes of a step have reached parameters that ``DistributedDataParallel`` keeps equal."""

    WRAPPER = "wrapper"
    """As they should. This also stands for parameters that are a ``DTensor``."""
    NO_SYNC = "no_sync"
    BYPASS = "bypass"


class Rate(Struct, frozen=True, gc=False, array_like=True):
    """The learning rate of an optimizer's first group, and a checksum of all of them."""

    first: float
    checksum: Checksum


class Replica(Struct, frozen=True, gc=False, array_like=True):
    """One rank's copy of some parameters, as an update finds it."""

    weights: Checksum
    gradients: Checksum
    route: Route


class Look(Struct, frozen=True, gc=False, array_like=True, omit_defaults=True):
    """What one rank had just before the update of a step. Whatever it has not checked is None."""

    step: Step
    rate: Rate | None = None
    replica: Replica | None = None
    batch: Checksum | None = None


class Series(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One rank's looks at what torch was told it has in common with other ranks: parameters, or the data."""

    key: int
    """The same number on all of those ranks."""
    size: Count
    """How many they are."""
    looks: tuple[Look, ...] = ()
    line: Line = ""
    optimizer_step: Step | None = None
    """The optimizer's own count of steps at the first look."""
    optimizer_state: Checksum = 0
    marks: bytes = b""
    """A byte of each parameter's checksum at the last look."""
    names: bytes = b""
    """The names of those parameters, as compressed lines. Only the first of the ranks sends them."""


class Skips(Struct, frozen=True, gc=False, array_like=True):
    """Updates that keep failing."""

    step: Step
    """The step of the first of them."""
    bad: Count
    attempts: Count
    scale: float | None
    """That of the gradient scaler which has skipped them, or None if the norms of their gradients were NaN."""


class SameOrder(Struct, frozen=True, gc=False, array_like=True):
    """A pass of training in which a sampler that shuffles has repeated its order."""

    step: Step
    has_epoch: bool
    """Whether the script calls ``set_epoch`` at all."""
    line: Line


class Rounding(Struct, frozen=True, gc=False, array_like=True):
    """How a rank's processor has computed a fixed sample."""

    checksum: Checksum
    platform: Annotated[str, Meta(max_length=100)]


class Comparisons(Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True):
    """One rank's report, in steps that all ranks of its generation count alike."""

    series: tuple[Series, ...] = ()
    is_whole: bool = False
    """Whether the series have all their looks. A while after the last one, they keep only that, to spare the network."""
    skips: Skips | None = None
    same_order: SameOrder | None = None
    rounding: Rounding | None = None
    repeatable_after: Step | None = None
    """The last step whose weights were judged sound, if the ranks would go back for a later fault."""
    repeat: Repeat | None = None
    """The repeat for which the rank is leaving this generation, or which has ended in it."""


class Why(StrEnum):
    """The likely cause of replicas that differ, or what else differs among the ranks of one optimizer."""

    BYPASS = "bypass"
    NO_SYNC = "no_sync"
    NOT_SUMMED = "not_summed"
    """The gradients differed although the passes went through the wrapper."""
    OPTIMIZER_STEP = "optimizer_step"
    RATES = "rates"
    OPTIMIZER_STATE = "optimizer_state"
    AT_START = "at_start"
    ROUNDING = "rounding"
    OWN_CHANGE = "own_change"
    """The gradients and the rates were equal."""


class Apart(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks that do not train the same model."""

    why: Why
    ranks: tuple[int, ...]
    """All ranks that were compared."""
    odd: tuple[int, ...] = ()
    """The ranks that differ from a majority, if there is one."""
    step: Step
    """The first step before whose update they were seen to differ."""
    equal_step: Step | None = None
    """The last step before whose update they were seen to agree."""
    last_step: Step = 0
    has_replicas: bool = True
    """Whether the weights were seen to differ. If not, only ``values`` do."""
    values: tuple[tuple[int, float], ...] = ()
    """Two ranks, each with its learning rate or its optimizer's step."""
    parameter: str = ""
    parameters: tuple[int, int] | None = None
    """How many parameters were seen to differ, and of how many."""
    line: str = ""


class SameBatches(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks whose models got the same inputs, although the ranks divide the data."""

    ranks: tuple[int, ...]
    size: int
    """The number of ranks that divide it."""
    step: Step
    last_step: Step
    line: str = ""


class Spare(Struct, frozen=True, gc=False, kw_only=True):
    """Ranks whose new host rounds differently from the one that it has replaced."""

    ranks: tuple[int, ...]
    node: str
    platform: str
    former_node: str
    former_platform: str


class ScriptFinding(Struct, frozen=True, gc=False, kw_only=True):
    """A sign that the ranks do not train as the script means them to, in the job's steps. One member is set."""

    apart: Apart | None = None
    same_batches: SameBatches | None = None
    same_order: SameOrder | None = None
    skips: Skips | None = None
    spare: Spare | None = None
    repeat: Repeat | None = None


class Checked(Struct, frozen=True, kw_only=True):
    """The last step at which the ranks of a script were compared, and were found to be as they should."""

    replicas_step: Annotated[Step | None, Meta(description="their replicas were equal")] = None
    rates_step: Annotated[Step | None, Meta(description="their learning rates were equal")] = None
    batches_step: Annotated[Step | None, Meta(description="their batches differed")] = None
