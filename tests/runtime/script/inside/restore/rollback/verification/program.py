"""Trains with the loop, the hidden state and the kill that its arguments name, and prints each step that rank 0 makes."""

import ctypes
import os
import random
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, IterableDataset

import distroml

BATCHES, SIZE = 6, 2


def unseen():
    """Return the next number of a generator in the C library."""
    return ctypes.CDLL(None).rand() / 2**31


class Samples(Dataset):
    def __init__(self, is_unseeded):
        self.is_unseeded = is_unseeded

    def __len__(self):
        return BATCHES * SIZE

    def __getitem__(self, index):
        noise = int.from_bytes(os.urandom(3)) / 2**24 * self.is_unseeded
        return {"label": index, "input": torch.randn(4) + index / 10 + noise}


class UnseededOrder:
    def __iter__(self):
        return iter(random.SystemRandom().sample(range(BATCHES * SIZE), BATCHES * SIZE))


class UnseededStream(IterableDataset):
    def __iter__(self):
        return map(Samples(is_unseeded=True).__getitem__, range(BATCHES * SIZE))


def loader_with(hidden):
    if hidden == "stream":
        return DataLoader(UnseededStream(), SIZE)
    if hidden == "sampler":
        return DataLoader(Samples(is_unseeded=False), SIZE, sampler=UnseededOrder())
    return DataLoader(Samples(hidden == "samples" and dist.get_rank() == 1), SIZE, shuffle=True)


def stamped(loader):
    for batch in loader:
        yield batch, time.time(), time.time_ns(), object()


def main(loop, hidden, killed_step):
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model, loader = torch.nn.Linear(4, 1), loader_with(hidden)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def train(step, batch):
        dist.barrier()
        if (str(step), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (killed_step, "0"):
            os.kill(os.getpid(), signal.SIGKILL) if dist.get_rank() else dist.barrier()
        model(batch["input"]).square().mean().backward()
        if hidden == "counter" and dist.get_rank() == 1:
            model.bias.grad += unseen()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            print("step", step, flush=True)

    if loop == "batches":
        epochs = [(0, os.urandom(8)), (1, os.urandom(8))] if hidden == "epochs" else [(0,), (1,)]
        for epoch, *_ in distroml.epochs(epochs):
            for index, (batch, *_) in distroml.batches(enumerate(stamped(loader))):
                train(epoch * BATCHES + index + 1, batch)
    elif loop == "steps":
        for step, batch in distroml.steps(2 * BATCHES, batches=loader):
            train(step + 1, batch)
    else:
        for step in distroml.steps(2 * BATCHES):
            train(step + 1, {"input": torch.randn(SIZE, 4)})
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
