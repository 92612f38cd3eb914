"""Tracking of the data loaders of a Lightning ``fit``."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from fractions import Fraction
from typing import Any

import torch

from distroml.runtime.script.inside import controller
from distroml.runtime.script.inside.fronts.frameworks.lightning.coverage import (
    length_of,
    why_not_data,
)
from distroml.runtime.script.inside.patching import replaced
from distroml.runtime.script.inside.state import resizes
from distroml.runtime.script.inside.state.capture import pickling, plain_bytes
from distroml.runtime.script.inside.state.capture.randomness import Randomness
from distroml.runtime.script.inside.state.loaders.batches import Batches
from distroml.runtime.script.inside.state.loaders.persistent import PersistentLoaders
from distroml.runtime.script.inside.state.loaders.tracking import track


class Data:
    """A tracker of how the loaders of a ``fit`` were created, and of their positions."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self.on_made: Callable[[str], None] = lambda name: None
        """Gets the name of a loop whenever that loop gets new loaders."""
        self.loops = {
            "training": trainer.fit_loop,
            "validation": trainer.fit_loop.epoch_loop.val_loop,
        }
        self._randomness = Randomness({})
        self._makings: dict[str, controller.ByteLog] = {}
        """The epoch, RNG states and checkpointed loader states with which each loop's loaders were created.

        The RNG states matter because ``train_dataloader()`` may draw a random split.
        """
        self.is_used = False
        """Whether this process goes back to a snapshot. Making a loader takes all ranks, so all then make theirs anew."""
        self._taken_over: Any = None
        self._batches: list[Batches] = []
        self._persistent = PersistentLoaders()

    def loaders(self, name: str) -> list[Any]:
        combined = self.loops[name]._combined_loader
        return [] if combined is None else list(combined.flattened)

    def set_up(self, setup_data: Callable[[], object], loop: Any) -> None:
        """Run a loop's ``setup_data``. If it creates loaders, record the epoch, RNG and loader states it started from."""
        name = "training" if loop is self._trainer.fit_loop else "validation"
        before = loop._combined_loader
        generators = plain_bytes.dumps(self._randomness.state_dict(), "generators")
        states = getattr(loop, "_combined_loader_states_to_load", [])
        conditions = pickling.dumps((self._trainer.current_epoch, generators, states))
        setup_data()
        if loop._combined_loader is before:
            return
        self._makings[name] = controller.ByteLog(
            f"the first state of the {name} loaders", [conditions]
        )
        self.on_made(name)
        if name == "validation":
            for index, loader in enumerate(self.loaders(name)):
                self._persistent.add(loader, f"{name} {index}")

    def begin(self, fetcher: Any) -> None:
        """Start tracking an epoch of the training loaders. Call this before ``iter(fetcher)``."""
        if fetcher is not self._trainer.fit_loop._data_fetcher:
            return
        if fetcher.combined_loader is not self._taken_over:
            if obstacle := why_not_data(fetcher):
                controller.fall_back(obstacle)
                return
            self._taken_over = fetcher.combined_loader
            loaders = self.loaders("training")
            # Lightning fetches ahead only to find the end of a stream.
            ahead = fetcher.prefetch_batches if None in map(length_of, loaders) else 0
            self._batches = [track(loader, "training", ahead) for loader in loaders]
            for index, batches in enumerate(self._batches):
                batches.index = index
        for batches in self._batches:
            if controller.recovery.resume_point() is None:
                batches.begin()
            else:
                batches.skip_next_pass()

    def state_dict(self) -> dict[str, Any]:
        fetcher = self._trainer.fit_loop._data_fetcher
        return {
            "makings": self._makings,
            "batches": [batches.state_dict() for batches in self._batches],
            "others": self._persistent.state_dict(but=self._batches),
            "held": len(fetcher.batches),
            # The counts "taken" and "fetched" differ in an epoch that was resumed from a checkpoint.
            "taken": fetcher.combined_loader._iterator._idx,
            "fetched": (fetcher.fetched, fetcher.done),
        }

    def make_loaders(self, state: dict[str, Any]) -> None:
        """Recreate the loaders of the lost process. This changes the global RNG states."""
        progress, stage = self._trainer.fit_loop.epoch_progress.current, self._trainer.state.stage
        epoch, fetcher = progress.completed, self._trainer.fit_loop._data_fetcher
        for name in [*self._makings] if self.is_used else ():
            del self._makings[name]
            self.loops[name]._combined_loader = None
        for name, conditions in state["makings"].items():
            if name not in self._makings or self._makings[name].digest != conditions.digest:
                progress.completed, generators, states = pickling.loads(conditions.parts[0])
                self._randomness.load_state_dict(plain_bytes.loads(generators, torch.device("cpu")))
                if name == "validation":
                    self._trainer.validating = True
                else:
                    self.loops[name]._combined_loader_states_to_load = states
                self.loops[name]._combined_loader = None
                with replaced(self.loops[name], "_restarting", True):  # else it ignores the states
                    self.loops[name].setup_data()
                self._trainer.state.stage = stage
        progress.completed = epoch
        # The epoch's loop has begun, and holds on to its fetcher.
        fetcher.setup(self._trainer.fit_loop._combined_loader)
        fetcher.length = self._trainer.fit_loop._data_fetcher.length
        self._trainer.fit_loop._data_fetcher = fetcher

    def go_to(self, state: dict[str, Any]) -> None:
        """Advance the loaders to the lost process's position. This changes the global RNG states."""
        fetcher, held = self._trainer.fit_loop._data_fetcher, state["held"]
        self._persistent.load_state_dict(state["others"])
        for batches, saved in zip(self._batches, state["batches"], strict=True):
            batches.resume(saved, held)
        fetcher.iterator = iter(fetcher.combined_loader)
        fetcher.combined_loader._iterator._idx = state["taken"] - held
        fetcher.batches = [next(fetcher.iterator) for _ in range(held)]
        fetcher.fetched, fetcher.done = state["fetched"]

    def move_to(self, state: dict[str, Any], taken: int, share: Fraction) -> None:
        """Do what ``go_to`` does, for the state of another number of ranks.

        Args:
            taken: the batches of this epoch that count as consumed.
            share: how many of them stand for one of the state's.
        """
        assert resizes.current is not None
        fetcher, held = self._trainer.fit_loop._data_fetcher, state["held"]
        # After a checkpoint in this epoch, Lightning counts batches that its loaders have not given.
        read = max(0, taken - int((state["fetched"][0] - state["taken"]) * share))
        resizes.current.taken = read
        self._persistent.load_state_dict(state["others"])
        for batches, saved in zip(self._batches, state["batches"], strict=True):
            batches.resume(saved, held)
        fetcher.iterator = iter(fetcher.combined_loader)
        fetcher.combined_loader._iterator._idx = read
        fetcher.batches = []
        with suppress(StopIteration):  # the stream of these ranks may end here
            for _ in range(held):
                fetcher.batches.append(next(fetcher.iterator))
        fetcher.fetched, fetcher.done = taken + len(fetcher.batches), len(fetcher.batches) < held
