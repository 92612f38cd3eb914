"""The batches and the length of a Trainer's run whose number of ranks has changed."""

from __future__ import annotations

from typing import Any, Final

from transformers.trainer_pt_utils import LengthGroupedSampler
from transformers.trainer_utils import has_length

from distroml.runtime.script.inside.fronts.frameworks.shared import resizing
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import (
    Extent,
    Split,
    extent_after,
)
from distroml.runtime.script.inside.fronts.frameworks.shared.overrides import Overrides

NAMES: Final = ("per_device_train_batch_size", "gradient_accumulation_steps")
MAX_WRAPPERS: Final = 4
"""How many batch samplers may be around a loader's sampler."""


class Sizing:
    """Gives a Trainer the batches that keep its global batch. Create it before the loop makes its loader."""

    def __init__(self, trainer: Any, overrides: Overrides) -> None:
        self._trainer, args = trainer, trainer.args
        self.earlier = resizing.earlier_batching()
        asked = Split(
            args.per_device_train_batch_size, args.gradient_accumulation_steps, _ranks_of(trainer)
        )
        # DeepSpeed has both numbers in its own configuration.
        may_adjust = not trainer.is_deepspeed_enabled
        self.batching = resizing.choose(self.earlier, asked, may_adjust=may_adjust, may_narrow=True)
        self.length: int | None = None
        """The number of batches in an epoch, once the loader is known to have one."""
        if self.batching.is_adjusted:
            for name, value in zip(NAMES, self.batching.used, strict=False):
                overrides.set(args, name, value)
            overrides.set(trainer, "_train_batch_size", args.train_batch_size)

    def adopt(self, loader: Any) -> None:
        """Note the training loader. If it sorts by length, it goes on doing so within as many samples as before."""
        self.length = len(loader) if has_length(loader) else None
        asked, used, *_ = self.batching
        sampler = loader
        for _ in range(MAX_WRAPPERS):
            sampler = getattr(sampler, "batch_sampler", sampler)
        sampler = getattr(sampler, "sampler", sampler)
        if (
            type(sampler) is LengthGroupedSampler
            and sampler.batch_size == used.batch * used.accumulation
        ):
            sampler.batch_size = asked.batch * asked.accumulation

    def extent(self, step: int, epoch: int, taken: int) -> Extent | None:
        """Return where the training ends if it is at this place, or None if the Trainer's own arithmetic holds."""
        if not (self.batching.is_resized and self.length):
            return None
        args = self._trainer.args
        accumulation = args.gradient_accumulation_steps
        return extent_after(
            step,
            epoch,
            taken // accumulation,
            -(-self.length // accumulation),
            epochs=args.num_train_epochs,
            steps=args.max_steps if args.max_steps > 0 else None,
        )


def _ranks_of(trainer: Any) -> int:
    """Return the number of batches that make up one pass of all ranks."""
    if getattr(trainer.accelerator, "split_batches", False):
        return 1
    ranks: int = trainer.args.world_size * max(1, trainer.args.n_gpu)
    for way in ("tp", "cp", "sp"):
        ranks //= getattr(trainer, f"get_{way}_size", lambda: 1)()
    return max(1, ranks)
