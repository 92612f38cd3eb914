"""The mock model in a loop of Accelerate.

It has a file of its own, since a script that also marks a loop over batches recovers from snapshots, and not in place.
"""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch
from accelerate import Accelerator, InitProcessGroupKwargs

import distroml
from chaos.launcher.scripts import layers, rank


def main() -> None:
    options = rank.options()
    group = InitProcessGroupKwargs(backend="gloo", timeout=timedelta(seconds=options.timeout))
    accelerator = Accelerator(cpu=True, kwargs_handlers=[group])
    done, weight = rank.load(options.resume)
    layer, optimizer = layers.build(weight, options.ballast)
    samples: Any = torch.arange(rank.SAVE_EVERY).repeat_interleave(accelerator.num_processes)
    network, optimizer, batches = accelerator.prepare(
        layer, optimizer, torch.utils.data.DataLoader(samples)
    )
    for epoch in distroml.epochs(done // rank.SAVE_EVERY, options.steps // rank.SAVE_EVERY):
        for batch in batches:
            step = epoch * rank.SAVE_EVERY + int(batch) + 1
            layers.step(step, network, optimizer, accelerator.backward)
    layers.finish(options.steps, layer)


if __name__ == "__main__":
    main()
