"""The loaders of a ``fit``: when they were made, and where the training's loaders stand."""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

import torch

from distroml.runtime.script.elastic.snapshots import values
from distroml.runtime.script.elastic.snapshots.randomness import Randomness
from distroml.runtime.script.in_place import steps
from distroml.runtime.script.in_place.frameworks.lightning.coverage import why_not_data
from distroml.runtime.script.in_place.frameworks.shared.loaders import Batches, why_not_steerable

_Making = tuple[int, bytes]
"""The epoch, and the state of the generators: ``train_dataloader()`` may draw a split."""


class Data:
    """``made`` is told the name of a loop that has new loaders."""

    def __init__(self, package: str, trainer: Any, made: Callable[[str], None]) -> None:
        self._set_sampler_epoch = resolve_name(f"{package}.loops.fit_loop:_set_sampler_epoch")
        self._trainer, self._made = trainer, made
        self.loops = {
            "training": trainer.fit_loop,
            "validation": trainer.fit_loop.epoch_loop.val_loop,
        }
        self._randomness = Randomness({})
        self._makings: dict[str, _Making] = {}
        self._taken_over: Any = None
        self._batches: list[Batches] = []
        self._validation_batches: list[Batches] = []
        self._sampler_epochs: list[int | None] = []

    def loaders(self, name: str) -> list[Any]:
        combined = self.loops[name]._combined_loader
        return [] if combined is None else list(combined.flattened)

    def set_up(self, setup_data: Callable[[Any], None], loop: Any) -> None:
        """In place of a loop's ``setup_data``, which makes loaders only if they are due."""
        name = "training" if loop is self._trainer.fit_loop else "validation"
        before = loop._combined_loader
        making = self._trainer.current_epoch, values.encode(self._randomness, "generators")
        setup_data(loop)
        if loop._combined_loader is before:
            return
        self._makings[name] = making
        self._made(name)
        if name == "validation":
            # Other loaders take their seeds from the global generator, which is restored.
            lasting = [
                one
                for one in self.loaders(name)
                if not why_not_steerable(one) and one.persistent_workers
            ]
            self._validation_batches = [
                Batches(one, name=f"{name} {at}") for at, one in enumerate(lasting)
            ]

    def begin(self, fetcher: Any) -> None:
        """Before ``iter(fetcher)``."""
        if fetcher is not self._trainer.fit_loop._data_fetcher:
            for batches in self._validation_batches:
                batches.begin(self._trainer.global_step)
            return
        if fetcher.combined_loader is not self._taken_over:
            if reason := why_not_data(fetcher):
                steps.fall_back(reason)
                return
            self._taken_over = fetcher.combined_loader
            self._batches = [
                Batches(one, name=str(at)) for at, one in enumerate(self.loaders("training"))
            ]
        self._sampler_epochs = [_sampler_epoch(one) for one in self.loaders("training")]
        for batches in self._batches:
            batches.begin(self._trainer.current_epoch)

    def state_dict(self) -> dict[str, Any]:
        fetcher = self._trainer.fit_loop._data_fetcher
        return {
            "makings": self._makings,
            "batches": [one.state_dict() for one in self._batches],
            "sampler epochs": self._sampler_epochs,
            # The two differ in an epoch that was resumed from a checkpoint.
            "taken": fetcher.combined_loader._iterator._idx,
            "fetched": (fetcher.fetched, fetcher.done),
        }

    def make_loaders(self, state: dict[str, Any]) -> None:
        """Have the loaders that the lost process had. It changes the global generators."""
        progress, stage = self._trainer.fit_loop.epoch_progress.current, self._trainer.state.stage
        epoch, fetcher = progress.completed, self._trainer.fit_loop._data_fetcher
        for name, making in state["makings"].items():
            if self._makings.get(name) != making:
                progress.completed = making[0]
                values.restore(self._randomness, "generators", making[1], torch.device("cpu"))
                if name == "validation":
                    self._trainer.validating = True
                self.loops[name]._combined_loader = None
                self.loops[name].setup_data()
                self._trainer.state.stage = stage
        progress.completed = epoch
        # The epoch's loop has begun, and holds on to its fetcher.
        fetcher.setup(self._trainer.fit_loop._combined_loader)
        fetcher.length = self._trainer.fit_loop._data_fetcher.length
        self._trainer.fit_loop._data_fetcher = fetcher

    def go_to(self, state: dict[str, Any]) -> None:
        """Stand where the lost process stood. It changes the global generators."""
        fetcher, loaders = self._trainer.fit_loop._data_fetcher, self.loaders("training")
        # The last batch is loaded again, so that the loaders have fetched as far ahead as they had.
        skipped = max(0, state["taken"] - 1)
        # Lightning begins the first epoch of a fit before it tells the samplers which one that is.
        self._sampler_epochs, present = (
            state["sampler epochs"],
            [_sampler_epoch(one) for one in loaders],
        )
        self._tell_samplers(self._sampler_epochs)
        for batches, saved in zip(self._batches, state["batches"], strict=True):
            batches.resume(saved, skipped)
        fetcher.iterator = iter(fetcher.combined_loader)
        self._tell_samplers(present)
        if state["taken"]:
            fetcher.combined_loader._iterator._idx = skipped
            next(fetcher.iterator)
        fetcher.fetched, fetcher.done = state["fetched"]
        if any(map(Batches.differs_from, self._batches, state["batches"])):
            steps.restart("the sampler of a new process gives another order of samples")

    def _tell_samplers(self, epochs: list[int | None]) -> None:
        for loader, epoch in zip(self.loaders("training"), epochs, strict=True):
            if epoch is not None:
                self._set_sampler_epoch(loader, epoch)


def _sampler_epoch(loader: Any) -> int | None:
    return getattr(getattr(loader.batch_sampler, "sampler", loader.sampler), "epoch", None)
