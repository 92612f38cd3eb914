"""The accumulation and the counters of a Lightning ``fit`` whose number of ranks has changed."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from fractions import Fraction
from typing import Any, Final

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import is_a
from distroml.runtime.script.inside.fronts.frameworks.shared import resizing
from distroml.runtime.script.inside.fronts.frameworks.shared.batching import Batching, Split
from distroml.runtime.script.inside.fronts.frameworks.shared.hooking import Call, Hook
from distroml.runtime.script.inside.fronts.frameworks.shared.overrides import Overrides
from distroml.runtime.script.inside.probing import Need
from distroml.runtime.script.inside.state import resizes

_NAMES: Final = ("the batch", "accumulate_grad_batches")
_IN_BATCHES: Final = ("accumulate_grad_batches", "val_check_interval", "limit_train_batches")
"""The Trainer's options that count batches if they are whole numbers."""
_COUNTERS: Final = ("ready", "started", "processed", "completed")


def hooks(package: str) -> dict[Need, Hook]:
    """Return the hook that lets a Trainer start on however many hosts a run has, if that may change."""
    connector = f"{package}.trainer.connectors.accelerator_connector:_AcceleratorConnector"
    return {Need(f"{connector}._lazy_init_strategy"): _count_hosts} if resizes.is_allowed() else {}


def _count_hosts(call: Call) -> None:
    """Correct ``num_nodes``, which Lightning would otherwise refuse for not matching the number of ranks."""
    call()
    strategy, local_ranks = call.instance.strategy, int(os.environ["LOCAL_WORLD_SIZE"])
    hosts, rest = divmod(int(os.environ["WORLD_SIZE"]), local_ranks)
    if hasattr(strategy, "num_nodes") and strategy.num_processes == local_ranks and not rest:
        strategy.num_nodes = hosts
        strategy._configure_launcher()  # which has a copy of that number


class Sizing:
    """Gives a Trainer the accumulation that keeps its global batch."""

    def __init__(self, package: str, trainer: Any) -> None:
        self._package, self._trainer = package, trainer
        self.overrides = Overrides()
        self._earlier: Batching | None = None
        self.batching: Batching | None = None
        self._has_seen_loader = False
        self.share, self.taken = Fraction(1), 0
        """How many batches stand for one of the old ranks, and how many of this epoch are consumed, in a resize."""

    @property
    def can_adjust(self) -> bool:
        """Whether only the Trainer's option decides the accumulation."""
        trainer = self._trainer
        is_scheduled = any(
            is_a(callback, "GradientAccumulationScheduler") for callback in trainer.callbacks
        )
        is_automatic = trainer.lightning_module.automatic_optimization
        return is_automatic and not is_scheduled and not is_a(trainer.strategy, "DeepSpeedStrategy")

    @property
    def for_position(self) -> Batching:
        """The batching of the coming step. If the script has changed the accumulation by itself, no resize may."""
        assert self.batching is not None
        used, accumulation = self.batching.used, self._trainer.accumulate_grad_batches
        if accumulation == used.accumulation:
            return self.batching
        return Batching.of_script(
            Split(0, accumulation, used.ranks), is_resized=self.batching.is_resized
        )

    def choose(self) -> None:
        """Set the accumulation once, before the script computes its schedule or Lightning makes its loaders."""
        if self.batching is not None:
            return
        trainer, earlier = self._trainer, resizing.earlier_batching()
        batch = earlier.asked.batch if earlier else 0
        if resizes.current is not None and batch and self.can_adjust:
            batch = self._batch_of_new_loaders()
        options = getattr(trainer.strategy, "distributed_sampler_kwargs", None) or {}
        ranks = options.get("num_replicas", trainer.world_size)
        asked = Split(batch, trainer.accumulate_grad_batches, ranks)
        self._earlier, self.batching = (
            earlier,
            resizing.choose(earlier, asked, may_adjust=self.can_adjust),
        )
        for name in _IN_BATCHES:
            self._scale(trainer, name)

    def scale_schedules(self) -> None:
        """Keep the steps between two changes of the rate, which Lightning counts in batches."""
        for config in self._trainer.lr_scheduler_configs:
            if config.interval == "step" and config.frequency > 1:
                self._scale(config, "frequency")

    def note_loaders(self, loaders: list[Any]) -> None:
        """Note the batch of the first training loaders. If it is not the state's, the user wants another global batch."""
        if self._has_seen_loader or self.batching is None or not loaders:
            return
        self._has_seen_loader, batch = True, resizing.batch_of(loaders[0])
        if batch and self.can_adjust:
            controller.observe_resizes()
        asked, used, _, is_resized = self.batching
        if batch != asked.batch:
            asked, used = asked._replace(batch=batch), used._replace(batch=batch)
            self.batching = Batching(asked, used, used.total, is_resized)

    def move(self, loader: Any, taken: int) -> int:
        """Return the batch of the new ranks that stands for batch ``taken`` of the old ones. All ranks call this."""
        count = self._trainer.num_training_batches
        length = count if type(count) is int else None
        move = resizing.Move(loader, length, (self._earlier, self.for_position), _NAMES)
        self.share, self.taken = move.share, move.from_batch(taken)
        return self.taken

    @contextmanager
    def moving_counters(self) -> Iterator[None]:
        """Count in this start's batches after the block, which restores the variables of the old ranks."""
        trainer, loop = self._trainer, self._trainer.fit_loop
        lengths = loop.max_batches, getattr(trainer, "val_check_batch", None)
        yield
        if resizes.current is None:
            return
        loop.max_batches, trainer.val_check_batch = lengths
        progress = loop.epoch_loop.batch_progress
        before = int((progress.total.ready - progress.current.ready) * self.share)
        for name in _COUNTERS:
            setattr(progress.current, name, self.taken)
            setattr(progress.total, name, before + self.taken)

    def _scale(self, owner: object, name: str) -> None:
        if self.batching is not None and type(value := getattr(owner, name)) is int and value > 0:
            asked, used, *_ = self.batching
            scaled = round(Fraction(value * used.accumulation, asked.accumulation))
            self.overrides.set(owner, name, max(1, scaled))

    def _batch_of_new_loaders(self) -> int:
        """Return the batch of the script's loader. Lightning asks for that only after the schedule is made."""
        combined = importlib.import_module(
            f"{self._package}.utilities.combined_loader"
        ).CombinedLoader
        loaders = self._trainer.fit_loop._data_source.dataloader()
        loaders = loaders if isinstance(loaders, combined) else combined(loaders)
        return resizing.batch_of(loaders.flattened[0])
