"""What a rank of a loop on Accelerate has beside weights and optimizers."""

from __future__ import annotations

from collections.abc import Iterator
from types import FrameType
from typing import Any

from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from distroml.runtime.script.elastic.snapshots.randomness import Randomness
from distroml.runtime.script.in_place import steps
from distroml.runtime.script.in_place.frameworks.accelerate.frames import (
    Locals,
    dead_names,
    is_function,
)
from distroml.runtime.script.in_place.frameworks.shared.variables.carried import (
    NotCarried,
    Variables,
)

_OF_THE_PROCESS = frozenset(("_dataloader_references_ref", "trackers"))
_NUMBERS_OF_THE_PROCESS = frozenset(("pid", "fd", "port", "rank", "gpu", "device", "index"))


class LoopState:
    """``place`` has the state of the training loader's pass, and goes there when it is loaded."""

    def __init__(self, accelerator: Any, frame: FrameType, place: Any) -> None:
        self._accelerator, self._place = accelerator, place
        self.frames = [frame]
        """The script's own, from the loop over epochs to the loop over batches."""
        self._variables = Variables(self._roots, self._apart, self._ignores, _is_always_sent)

    def models(self) -> list[nn.Module]:
        wrapped = self._accelerator._models
        return [self._accelerator.unwrap_model(one, keep_torch_compile=False) for one in wrapped]

    def state_dict(self) -> dict[str, Any]:
        return {
            "iterations": [
                getattr(one, "iteration", None) for one in self._accelerator._dataloaders
            ],
            "overflows": [one._is_overflow for one in self._accelerator._optimizers],
            "place": self._place.state_dict(),
            "variables": self._variables.state_dict(),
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
            # Fetching reads variables, and changes some.
            self._variables.load_what_fits(state["variables"])
            self._place.load_state_dict(state["place"])
            try:
                self._variables.load_state_dict(state["variables"])
            except NotCarried as error:
                steps.restart(str(error))

    def _roots(self) -> dict[str, object]:
        roots: dict[str, object] = {f"model[{at}]": one for at, one in enumerate(self.models())}
        roots["accelerator"] = self._accelerator
        roots["gradient_state"] = self._accelerator.gradient_state
        for frame in self.frames:
            roots[frame.f_globals["__name__"]] = frame.f_globals
            if is_function(frame):
                roots[f"{frame.f_code.co_qualname}()"] = Locals(frame)
        return roots

    def _apart(self) -> Iterator[object]:
        for model in self._accelerator._models:
            yield from model.parameters()
            yield from model.buffers()
            yield from (one for one in model.modules() if isinstance(one, DistributedDataParallel))
        for optimizer in self._accelerator._optimizers:
            yield from (optimizer, optimizer.optimizer)

    def _ignores(self, owner: object, name: str) -> bool:
        top = self.frames[0]
        if owner is top.f_globals and not is_function(top):
            return name in dead_names(top.f_code, top.f_lasti)
        is_accelerates = owner is self._accelerator or owner is self._accelerator.gradient_state
        return is_accelerates and name in _OF_THE_PROCESS


def _is_always_sent(path: tuple[str | int, ...], value: object) -> bool:
    """The script may have read numbers such as ``best`` from a checkpoint, where a new process finds another or none."""
    is_number = type(value) in (bool, int, float) or (
        isinstance(value, Tensor) and value.dim() == 0
    )
    return (
        is_number
        and len(path) == 2
        and _NUMBERS_OF_THE_PROCESS.isdisjoint(str(path[1]).lower().split("_"))
    )
