"""Prints what the snapshots of one step ask of the stand-in for a GPU, for a narrow model with as many tensors as one of 7B parameters."""

from __future__ import annotations

import json
from collections import Counter
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from distroml.runtime.script.inside.restore.replay.snapshots.snapshot import Snapshots
from distroml.runtime.script.inside.state.inventory import Inventory
from tests.runtime.script.inside.restore.replay.snapshots.undisturbed import Undisturbed

TENSORS, WIDTH = 291, 128


class Counting(TorchDispatchMode):
    """Counts the operations that read the device's memory, and their bytes, on the step's own stream and on others."""

    def __init__(self) -> None:
        super().__init__()
        self.counts, self._stream = Counter[str](), torch.accelerator.current_stream()

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        tensors = [leaf for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor)]
        size_bytes = sum(tensor.nbytes for tensor in tensors if not tensor.is_cpu)
        if size_bytes and not operator.is_view:
            where = "own" if torch.accelerator.current_stream() == self._stream else "side"
            self.counts.update({f"{where}_bytes": size_bytes, f"{where}_launches": 1})
        return operator(*args, **(kwargs or {}))


def main() -> None:
    torch.accelerator.set_device_index(0)
    model = nn.ParameterList(torch.ones(WIDTH, WIDTH) for _ in range(TENSORS)).to(torch.device(0))
    optimizer = torch.optim.AdamW(model.parameters())
    snapshots = Snapshots(Inventory([model], [optimizer]), list, 16, Undisturbed())

    def step(boundary: int) -> None:
        snapshots.trained.end_step()
        snapshots.take(boundary, boundary, None, thorough=False)
        snapshots.trained.drop_before(boundary)
        optimizer.step()

    for weight in model:
        weight.grad = torch.ones_like(weight)
    step(1)
    optimizer.zero_grad()  # from now on, all work is that of the snapshots
    step(2)
    torch.standin.count_waits()
    torch.accelerator.reset_peak_memory_stats()
    before_bytes = torch.accelerator.memory_allocated()
    with Counting() as counting:
        step(3)
    facts = {
        "waits": torch.standin.waits.total(),
        "device_bytes": torch.accelerator.max_memory_allocated() - before_bytes,
        "weight_bytes": sum(weight.nbytes for weight in model),
    }
    print(json.dumps({**counting.counts, **facts}), flush=True)


if __name__ == "__main__":
    main()
