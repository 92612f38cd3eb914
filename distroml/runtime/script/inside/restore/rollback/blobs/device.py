"""The device of a rank whose script may never have made it the current one, as in ``model.to(rank)``."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from distroml.runtime.training.state.values.seeding import accelerator_in_use


class OwnDevice:
    """The one accelerator that has a rank's parameters. Snapshots name only a device's type, since ranks move."""

    def __init__(self, parameters: Iterable[Tensor]) -> None:
        accelerator, kind = accelerator_in_use(), torch.accelerator.current_accelerator()
        devices = {parameter.device for parameter in parameters}
        indices = [device.index for device in devices if kind and device.type == kind.type]
        self._index: int | None = None
        self.other_generators: dict[str, object] = {}
        """The generator of the script's current device, if that is another one."""
        if len(indices) == 1 and indices != [current := torch.accelerator.current_device_index()]:
            self._index = indices[0]
            if generators := getattr(accelerator, "default_generators", ()):
                self.other_generators["current device"] = generators[current]

    def entered(self) -> AbstractContextManager[object]:
        """Make it the current device within the block. Otherwise each rank would restore to GPU 0."""
        return nullcontext() if self._index is None else torch.accelerator.device_index(self._index)
