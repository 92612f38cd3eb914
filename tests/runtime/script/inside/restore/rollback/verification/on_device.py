"""Resumes a training whose batches and weights are on the stand-in, and prints how often verifying made the host wait."""

import tempfile
from pathlib import Path

import torch

from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.worker.memory.keeper import Keeper
from tests.runtime.script.inside.restore.rollback.ranks import rank_infos

WIDTH = 4096


def train(directory, generation, last, *, noise=0.0):
    """Make the steps up to ``last``, with snapshots after steps 1, 4 and 7."""

    def batch(step):
        return [torch.full((size,), step + noise, device="standin") for size in (WIDTH, 1)]

    model = torch.nn.ParameterList([torch.zeros(WIDTH, device="standin")])
    training = Training(directory, rank_infos([0], generation=generation)[0], every=3)
    training.recover()
    training.protect(State(Inventory([model], [], names=["model"])))
    if training.label:
        training.verifier.fetched_again("the loader", 7, batch(7))
    waits = 0
    for step in range(training.resume(0) + 1, last + 1):
        inputs, count = batch(step), training.snapshot_count
        torch.standin.count_waits()
        training.verifier.fetched("the loader", step, inputs)
        model[0].data += inputs[0]
        training.after(step)
        if training.snapshot_count == count:
            waits += sum(n for why, n in torch.standin.waits.items() if "poll" not in why)
        training._snapshots.wait()
    training.verifier._digester._waiting.join()
    training.end()
    print(f"the host waited {waits} times", flush=True)


def main():
    for is_deterministic, noise in (True, 0.0), (True, 0.5), (False, 0.0):
        torch.use_deterministic_algorithms(is_deterministic)
        with tempfile.TemporaryDirectory() as directory:
            Keeper(Path(directory), 0)
            train(Path(directory), 1, 9)
            train(Path(directory), 2, 8, noise=noise)


if __name__ == "__main__":
    main()
