"""A DDP program without checkpoint code. The first argument names its kind of loop.

It prints each update, and appends it to ``log.txt``, which it empties at its top. ``PAUSE`` is the length of a step,
``FAIL`` the update before which the last rank raises, ``HANG`` the one before which it sleeps, ``NAN`` the one that it
spoils, and ``WIDTH`` the model's size.
With ``HANDLER``, it stops after the step in which it gets SIGTERM or SIGUSR1.
"""

import hashlib
import math
import os
import signal
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import distroml

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

EPOCHS, BATCHES = 4, 10


def setting(name, default=0.0):
    return float(os.environ.get(name, default))


def say(text):
    sys.stdout.write(f"{text}\n")


class Trainer:
    def __init__(self):
        torch.manual_seed(dist.get_rank())
        width = int(setting("WIDTH", 128))
        layers = (
            nn.Linear(4, width),
            nn.BatchNorm1d(width),
            nn.Linear(width, width),
            nn.Dropout(0.1),
        )
        self.model = nn.parallel.DistributedDataParallel(
            nn.Sequential(*layers, nn.Linear(width, 1))
        )
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        count = 2 * BATCHES * dist.get_world_size()
        data = TensorDataset(torch.linspace(-1, 1, 4 * count).view(count, 4))
        self.sampler = DistributedSampler(data)
        self.loader = DataLoader(data, 2, sampler=self.sampler, num_workers=int(setting("WORKERS")))
        self.updates, self.stops = 0, False
        self.log = open("log.txt", "w") if dist.get_rank() == 0 else None  # noqa: SIM115

    def strikes(self, name):
        return self.updates == setting(name) and dist.get_rank() == dist.get_world_size() - 1

    def step(self, batch):
        self.updates += 1
        time.sleep(3600 if self.strikes("HANG") else setting("PAUSE"))
        assert not self.strikes("FAIL"), "a bug"
        self.optimizer.zero_grad()
        self.model(batch[0]).square().mean().mul(math.nan if self.strikes("NAN") else 1).backward()
        self.optimizer.step()
        if self.log:
            say(f"update {self.updates}.")
            print(self.updates, file=self.log, flush=True)
        if setting("HANDLER"):
            dist.all_reduce(stops := torch.tensor(int(self.stops)))
            if stops:
                say("stopping")
                sys.exit(0)


def marked(trainer):
    for epoch in distroml.epochs(range(EPOCHS)):
        trainer.sampler.set_epoch(epoch)
        for batch in distroml.batches(trainer.loader):
            trainer.step(batch)


def steps(trainer):
    for _, batch in distroml.steps(EPOCHS * BATCHES, batches=trainer.loader):
        trainer.step(batch)


def plain(trainer):
    for epoch in range(EPOCHS):
        trainer.sampler.set_epoch(epoch)
        for batch in trainer.loader:
            trainer.step(batch)


def main():
    dist.init_process_group("gloo")
    trainer = Trainer()
    for number in (signal.SIGTERM, signal.SIGUSR1) if setting("HANDLER") else ():
        signal.signal(number, lambda *_: setattr(trainer, "stops", True))
    globals()[sys.argv[1]](trainer)
    tensors = trainer.model.state_dict().values()
    digest = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in tensors))
    say(f"result {dist.get_rank()} {digest.hexdigest()}")
    dist.barrier()


main()
