"""What the fronts have in common when a state goes on with another number of ranks."""

from __future__ import annotations

import os
from fractions import Fraction
from typing import Any

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import (
    Batching,
    Split,
    about_last_steps,
    batches_taken,
    batching_after,
    how_kept,
)
from distroml.runtime.script.inside.injected import line
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.loaders.prepared import dispatches
from distroml.runtime.script.inside.state.loaders.tracking import unwrapped
from distroml.runtime.script.inside.state.resizes.samples import extent_of
from distroml.runtime.script.inside.state.resizes.shares import Extent


def earlier_batching() -> Batching | None:
    """Return the batching of the state that this process will load, without ending a rehearsal."""
    batching: Batching | None = getattr(controller.expected_position(), "batching", None)
    return batching


def choose(
    earlier: Batching | None, asked: Split, *, may_adjust: bool = True, may_narrow: bool = False
) -> Batching:
    """Return the batching of this process. ``--keep-batch-of`` widens the loaders instead."""
    may_adjust &= line.BATCH_RANKS not in os.environ
    is_resize = resizes.current is not None
    return batching_after(
        earlier, asked, is_resize=is_resize, may_adjust=may_adjust, may_narrow=may_narrow
    )


def batch_of(loader: object) -> int:
    """Return the number of samples in a loader's batches, or 0 if it does not tell."""
    return extent_of(unwrapped(loader)).batch_size or 0


class Move:
    """The way from the old ranks' place in an epoch to that of the new ones. All ranks create it, during a resize.

    Args:
        length: the number of batches after which the framework ends an epoch, if it is known.
        names: what the framework calls a rank's batch, and the accumulation.
    """

    def __init__(
        self,
        loader: Any,
        length: int | None,
        batchings: tuple[Batching | None, Batching],
        names: tuple[str, str],
    ) -> None:
        assert resizes.current is not None
        self._resize, self._length, (earlier, now) = resizes.current, length, batchings
        self._accumulation = now.used.accumulation
        self._resize.is_divided &= not dispatches(loader)  # rank 0 then reads all samples
        # Only rank 0 knows the old batches if it has loaded them for all.
        self.share: Fraction = controller.as_on_first_rank(self._share_of(loader))
        self.kept_by = how_kept(earlier, now, self.share, names)
        if earlier is not None and self.kept_by:
            self._resize.kept_by = self.kept_by
            self._say_last_steps(loader, earlier)

    def from_batch(self, taken: int) -> int:
        """Return the number of consumed batches that stands for ``taken`` old ones, and send the loaders there."""
        self._resize.taken = batches_taken(taken, self.share, self._accumulation, self._length)
        return self._resize.taken

    def _share_of(self, loader: Any) -> Fraction:
        """Return how many of a loader's batches stand for one of the old ranks'."""
        resize = self._resize
        old = resize.step.extent if resize.step else Extent()
        share = resize.share_between(old, extent_of(unwrapped(loader)))
        if dispatches(loader) and not loader.split_batches:  # it loads a batch for each rank
            return share * Fraction(resize.old_ranks, resize.new_ranks)
        return share

    def _say_last_steps(self, loader: Any, earlier: Batching) -> None:
        step, length = self._resize.step, self._length
        if os.environ.get("RANK", "0") != "0" or not (step and step.extent.length and length):
            return
        if step.dataset_size and length == extent_of(loader).length:
            steps = (
                -(-step.extent.length // earlier.used.accumulation),
                -(-length // self._accumulation),
            )
            if text := about_last_steps(step.dataset_size, earlier.used.total, steps):
                say(f"distroml: {text}")
