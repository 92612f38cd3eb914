"""The rank-specific state of an Accelerate loop, other than weights and optimizers."""

from __future__ import annotations

from collections.abc import Iterator
from types import FrameType
from typing import Any

from torch import nn

from distroml.runtime.script.inside.fronts.frameworks.accelerate.sizing import Sizing
from distroml.runtime.script.inside.fronts.frameworks.shared.rank_state import RankState
from distroml.runtime.script.inside.state.capture.randomness import Randomness

_OF_THE_PROCESS = frozenset(("_dataloader_references_ref", "trackers"))


class LoopState(RankState):
    """The loader positions and script variables of one rank of an Accelerate loop.

    Args:
        place: saves and restores the loaders' positions through ``state_dict`` and ``load_state_dict``.
        numbers: those of the script's epochs.
    """

    def __init__(self, accelerator: Any, frame: FrameType, place: Any, numbers: range) -> None:
        self._accelerator, self._place = accelerator, place
        self.frames = [frame]
        """The script's stack frames, from the epoch loop to the batch loop."""
        super().__init__(self._passes)
        self.sizing = Sizing(accelerator, self.overrides, numbers)

    def models(self) -> list[nn.Module]:
        wrapped = self._accelerator._models
        return [
            self._accelerator.unwrap_model(model, keep_torch_compile=False) for model in wrapped
        ]

    def state_dict(self) -> dict[str, Any]:
        return {
            "iterations": self._passes(),
            "overflows": [optimizer._is_overflow for optimizer in self._accelerator._optimizers],
            "place": self._place.state_dict(),
            "variables": self._saved_variables(),
            "schedules": self.sizing.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for loader, iteration in zip(
            self._accelerator._dataloaders, state["iterations"], strict=True
        ):
            loader.iteration = iteration
        for optimizer, overflow in zip(
            self._accelerator._optimizers, state["overflows"], strict=True
        ):
            optimizer._is_overflow = overflow
        with Randomness({}).preserved():
            self._load_variables(state["variables"], (self._place.load_state_dict, state["place"]))
        self.sizing.load_state_dict(state.get("schedules"))

    def _roots(self) -> dict[str, object]:
        roots: dict[str, object] = {
            f"model[{index}]": model for index, model in enumerate(self.models())
        }
        roots["accelerator"] = self._accelerator
        roots["gradient_state"] = self._accelerator.gradient_state
        return roots | self._callers.roots(self.frames)

    def _apart(self) -> Iterator[object]:
        for model in self._accelerator._models:
            yield from model.parameters()
            yield from model.buffers()
        for optimizer in self._accelerator._optimizers:
            yield from (optimizer, optimizer.optimizer)

    def _ignores(self, owner: object, name: str) -> bool:
        is_accelerates = owner is self._accelerator or owner is self._accelerator.gradient_state
        return is_accelerates and name in _OF_THE_PROCESS

    def _passes(self) -> list[int | None]:
        return [getattr(loader, "iteration", None) for loader in self._accelerator._dataloaders]
