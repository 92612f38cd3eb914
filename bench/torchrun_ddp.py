"""The baseline DDP loop for ``torchrun``, with DistroML's models, data, sample order and optimizer.

``bench.torchrun`` runs it as ``python -m torch.distributed.run ... -m bench.torchrun_ddp --spec FILE``. It does only
what a careful user's script does: there are no metrics or evaluations, and DDP's own all-reduce averages the gradients.
With ``--checkpoints``, rank 0 saves with ``torch.save`` and a rename, and a restarted attempt resumes from that file.

Each rank prints its pid, and rank 0 prints completed steps, as JSON lines on standard output.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from bench.processes import die_with_parent
from distroml.runtime.training.adapter.builtin.adapter import load_adapter
from distroml.runtime.training.batches.indexed import IndexedBatches, as_dataset
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec, parse_spec

ANNOUNCE_EVERY = 10
"""The number of steps between progress lines. The first step of an attempt is always reported."""
CHECKPOINT = "state.pt"


class Training:
    """The model, optimizer and batch shares of one of ``world`` ranks, built as DistroML builds them.

    Args:
        prepare: changes the model before it gets its optimizer.
    """

    def __init__(
        self,
        spec: JobSpec,
        rank: int,
        world: int,
        prepare: Callable[[nn.Module], None] | None = None,
    ) -> None:
        self._adapter = load_adapter(spec)
        dataset = as_dataset(self._adapter.build_dataset(spec))
        self._source = IndexedBatches(dataset, spec.hyperparameters.batch_size, spec.seed)
        self._place = Dist(RankGroup(1, rank, world, "127.0.0.1", lambda key, value: None))
        self.total_steps = (
            spec.steps or spec.hyperparameters.epochs * self._source.batches_per_epoch
        )
        seed_all(spec.seed, "model")
        self.model = self._adapter.build_model(spec)
        if prepare is not None:
            prepare(self.model)
        self.optimizer = self._adapter.build_optimizer(spec, self.model)

    def loss(self, module: nn.Module, step: int) -> torch.Tensor:
        """Return the loss on this rank's share of the batch for ``step``."""
        batch = self._source.at(step, self._place)[0].batch
        return self._adapter.loss(self._adapter.forward(module, batch), batch)


def main() -> None:
    """Train ``--spec`` on the ranks that torchrun started."""
    arguments = parse_arguments()
    die_with_parent()
    spec = parse_spec(arguments.spec.read_bytes())
    torch.set_num_threads(1)
    attempt = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
    tell(pid=os.getpid(), rank=int(os.environ["RANK"]), attempt=attempt)
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    training = Training(spec, rank, world)
    model, optimizer = training.model, training.optimizer
    first = _restore(arguments.checkpoints, model, optimizer)
    module = DistributedDataParallel(model)

    stamps: list[float] = []
    for step in range(first, training.total_steps):
        optimizer.zero_grad(set_to_none=True)
        loss = training.loss(module, step)
        loss.backward()
        optimizer.step()
        done = step + 1
        if arguments.stamps:
            stamps.append(time.monotonic())
        if rank == 0 and (step == first or done % ANNOUNCE_EVERY == 0):
            if arguments.announce:
                tell(step=done, attempt=attempt)
            if arguments.checkpoints and done % spec.checkpointing.every_n_steps == 0:
                _save(arguments.checkpoints, done, model, optimizer)

    mean_loss = loss.detach() / world
    dist.all_reduce(mean_loss)
    if rank == 0 and arguments.stamps:
        arguments.stamps.write_text(json.dumps({"stamps": stamps, "loss": float(mean_loss)}))
    dist.destroy_process_group()


def parse_arguments() -> argparse.Namespace:
    """Parse the arguments that ``bench.torchrun`` passes to its scripts."""
    parser = argparse.ArgumentParser(description="plain DDP on a DistroML job specification")
    parser.add_argument("--spec", type=Path, required=True, help="JobSpec as JSON")
    parser.add_argument("--stamps", type=Path, help="where rank 0 writes when each step ended")
    parser.add_argument("--announce", action="store_true", help="rank 0 prints completed steps")
    parser.add_argument("--checkpoints", type=Path, help="directory of the checkpoint")
    return parser.parse_args()


def tell(**event: Any) -> None:
    """Print one line of JSON, in one write, so that lines of several processes do not mix."""
    sys.stdout.write(json.dumps(event) + "\n")
    sys.stdout.flush()


def _save(directory: Path, step: int, model: nn.Module, optimizer: Optimizer) -> None:
    fresh = directory / f"{CHECKPOINT}.new"
    torch.save({"step": step, "model": model.state_dict(), "opt": optimizer.state_dict()}, fresh)
    fresh.replace(directory / CHECKPOINT)


def _restore(directory: Path | None, model: nn.Module, optimizer: Optimizer) -> int:
    """Load the checkpoint, if there is one, and return the number of completed steps."""
    if directory is None or not (directory / CHECKPOINT).exists():
        return 0
    state = torch.load(directory / CHECKPOINT, weights_only=True)
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["opt"])
    return int(state["step"])


if __name__ == "__main__":
    main()
