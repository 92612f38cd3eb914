"""How a framework divides its global batch, so that another number of ranks takes as many samples in a step. Pure."""

from __future__ import annotations

from fractions import Fraction
from math import ceil
from typing import Final, NamedTuple

TOLERANCE: Final = Fraction(1, 20)
"""How far a global batch that cannot be kept may be missed for wider batches. The nearest may be a prime."""


class Split(NamedTuple):
    """The factors of a global batch."""

    batch: int
    """The samples of one rank in one pass of the model, or 0 if the loader does not tell."""
    accumulation: int
    ranks: int
    """The number of ranks that get different samples."""

    @property
    def total(self) -> int:
        return self.batch * self.accumulation * self.ranks


class Batching(NamedTuple):
    """The split of a start. It is part of each position, so that every later process finds it."""

    asked: Split
    """The script's own values."""
    used: Split
    goal: int
    """The global batch to keep. It outlasts a number of ranks that does not divide it."""
    is_resized: bool = False
    """Whether the training has had another number of ranks before."""

    @classmethod
    def of_script(cls, asked: Split, *, is_resized: bool = False) -> Batching:
        """Return the batching that leaves the script's values alone."""
        return cls(asked, asked, asked.total, is_resized)

    @property
    def is_adjusted(self) -> bool:
        return self.used != self.asked


def batching_after(
    earlier: Batching | None,
    asked: Split,
    *,
    is_resize: bool,
    may_adjust: bool = True,
    may_narrow: bool = False,
) -> Batching:
    """Return the batching with which a start continues a state.

    A script whose own values have changed has seen to its global batch, or its user wants another one.

    Args:
        earlier: that of the state, unless there is no state or an earlier release has saved it.
        may_adjust: whether the front can change anything.
        may_narrow: whether it can also make a rank's batches smaller. Larger ones might not fit into memory.
    """
    is_resized = is_resize or (earlier is not None and earlier.is_resized)
    is_unchanged = earlier is not None and earlier.asked._replace(ranks=asked.ranks) == asked
    if earlier is None or not (is_unchanged and may_adjust and asked.batch):
        return Batching.of_script(asked, is_resized=is_resized)
    if asked == earlier.asked:
        return earlier._replace(is_resized=is_resized)
    return Batching(asked, _nearest(asked, earlier.goal, may_narrow), earlier.goal, is_resized)


def _nearest(asked: Split, goal: int, may_narrow: bool) -> Split:
    """Return the split with the widest batches that makes ``goal``, or else comes close to it."""
    splits = [
        Split(batch, max(1, round(Fraction(goal, batch * asked.ranks))), asked.ranks)
        for batch in range(asked.batch, 0 if may_narrow else asked.batch - 1, -1)
    ]
    least = min(abs(split.total - goal) for split in splits)
    allowed = max(least, int(goal * TOLERANCE)) if least else 0
    return next(split for split in splits if abs(split.total - goal) <= allowed)


def how_kept(
    earlier: Batching | None, now: Batching, share: Fraction, names: tuple[str, str]
) -> str:
    """Return a clause on how the front has kept the global batch of the state, or nothing if it has not.

    Args:
        share: how many batches of the real loader stand for one of the state's. A script may make its own loader.
        names: what the framework calls a rank's batch, and the accumulation.
    """
    if earlier is None or earlier.asked._replace(ranks=now.asked.ranks) != now.asked:
        return ""
    if earlier.used.accumulation * share != now.used.accumulation:
        return ""
    values = zip(names, now.used, earlier.used, strict=False)
    return ", and ".join(
        f"{name} is {new} instead of {old}" for name, new, old in values if new != old
    )


def batches_taken(taken: int, share: Fraction, accumulation: int, length: int | None) -> int:
    """Return how many batches of the new loader count as consumed, if ``taken`` of the old one were.

    A step must begin there. That repeats less than one step's samples, and leaves none out.
    """
    count = int(taken * share)
    if length:
        count = min(count, length - 1)
    return count - count % accumulation


class Extent(NamedTuple):
    """Where a training ends."""

    steps: int
    epochs: int


def extent_after(
    step: int, epoch: int, done: int, per_epoch: int, *, epochs: float, steps: int | None
) -> Extent:
    """Return the end of a training whose earlier epochs may have had another number of steps.

    Args:
        done: the steps of ``epoch`` that lie behind, at ``per_epoch`` steps in an epoch.
        epochs: the script's limit, unless it has given ``steps``.
    """
    if steps is not None:
        return Extent(steps, epoch + max(1, ceil(Fraction(steps - step + done, per_epoch))))
    return Extent(step + ceil(epochs * per_epoch) - epoch * per_epoch - done, ceil(epochs))


def about_last_steps(samples: int, total: int, steps: tuple[int, int]) -> str:
    """Return what differs at the end of an epoch although the global batch of ``total`` samples is kept, if anything.

    Args:
        steps: the old and the new number of steps in an epoch.
    """
    if not samples % total:
        return ""
    count = f", and an epoch has {steps[1]:,} steps instead of {steps[0]:,}" * (
        steps[0] != steps[1]
    )
    return (
        f"the last step of each epoch may differ from an unbroken run's{count}: {samples:,} samples do not fill steps of "
        f"{total:,}, and the rest is padded, dropped or weighted by the number of ranks"
    )
