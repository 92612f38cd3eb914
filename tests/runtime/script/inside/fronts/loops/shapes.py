"""Training programs with the shapes of loop that public programs have. The first argument names one.

``KILLS`` lists where each start is killed, as ``step:7`` or ``evaluation:1``. ``NOTES`` is a file to which every process
appends the updates that it makes and the samples that it loads.
"""

import copy
import gc
import itertools
import os
import random
import signal
import sys
import sysconfig
import time
import types
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Subset
from tqdm import tqdm

import distroml
from distroml.runtime.script.inside import log

EPOCHS, BATCHES, SIZE = 3, int(os.environ.get("BATCHES", "6")), 2
AVERAGES = """
import copy, threading

class Meter:
    def __init__(self):
        self.total = 0.0

class World:
    def __init__(self):
        self.lock, self.position = threading.Lock(), 0.0

    def move(self):
        self.position = self.position / 2 + 1
        return self.position

class Average:
    def __init__(self, model):
        self.layer, self.total = copy.deepcopy(model[0]).requires_grad_(False), 0.0

    def update(self, model, loss):
        self.layer.weight.lerp_(model[0].weight.detach(), 0.1)
        self.total += loss
"""


def note(text):
    descriptor = os.open(os.environ["NOTES"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    start = os.environ["TORCHELASTIC_RESTART_COUNT"]
    os.write(descriptor, f"{os.environ['RANK']} {start} {text}\n".encode())
    os.close(descriptor)


def may_die(place, number):
    start, kills = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), os.environ["KILLS"].split()
    if kills[start : start + 1] == [f"{place}:{number}"] and dist.get_rank() == start % 2:
        if "DISTROML_REHEARSE_AFTER" in os.environ:
            if log.rank().is_dry:
                return
            note("awaits its kill")
            while not os.path.exists(f"{os.environ['NOTES']} {start}"):
                time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)


class Samples(Dataset):
    def __init__(self, count):
        self.values, self.noise = torch.linspace(-1, 1, count * 4).view(count, 4), 0.1

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        note("load")
        noise = torch.randn(4) * self.noise + random.random() + np.random.rand()
        return self.values[index] + noise.float(), self.values[index].sum()


class Stream(IterableDataset):
    def __iter__(self):
        for _ in range(BATCHES * SIZE):
            inputs = torch.randn(4)
            yield inputs, inputs.sum()


class Meters:
    """Prints from within a generator, and divides by zero if the loop's body has not run."""

    def __init__(self):
        self.total = self.count = 0

    def log_every(self, iterable):
        for index, item in enumerate(iterable):
            yield item
            print(f"batch {index} of {len(iterable)}: {self.total / self.count}")


class Prefetcher:
    """Holds one batch ahead, and changes each in place with random numbers."""

    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        held = None
        for inputs, targets in self.loader:
            prepared = inputs.mul_(2).add_(torch.rand(1)), targets
            if held is not None:
                yield held
            held = prepared
        yield held


class Trainer:
    def __init__(self, wrap=nn.parallel.DistributedDataParallel, **options):
        self.model = wrap(
            nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
        )
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 1, 0.8)
        samples = Samples(BATCHES * SIZE * dist.get_world_size())
        self.sampler = DistributedSampler(samples)
        self.loader = DataLoader(samples, SIZE, sampler=self.sampler, **options)
        self.validation = DataLoader(Samples(4), SIZE, shuffle=True, **options)
        self.step, self.results = 0, []

    def loss(self, batch):
        return (self.model(batch[0])[:, 0] - batch[1]).square().mean()

    def update(self):
        may_die("step", self.step)
        dist.barrier()
        self.optimizer.step()
        self.optimizer.zero_grad()
        note(f"update {self.step}")
        self.step += 1

    def train(self, batch):
        (loss := self.loss(batch)).backward()
        self.update()
        return loss

    def evaluate(self, epoch, wrap=iter):
        self.model.eval()
        with torch.no_grad():
            for batch in wrap(self.validation):
                self.results.append(self.loss(batch).item())
                may_die("evaluation", epoch)
        self.model.train()
        dist.barrier()


def train_one_epoch(trainer, loader):
    meters = Meters()
    for index, batch in distroml.batches(enumerate(meters.log_every(loader))):
        loss = trainer.loss(batch)
        loss.backward()
        if index % 2:
            trainer.update()
        meters.total, meters.count = meters.total + loss.item(), meters.count + 1
    trainer.results += [meters.total, loss.item(), index]


def across_functions(**options):
    """The shape of torchvision, MAE and DINO, with accumulation."""
    trainer = Trainer(**options)
    for epoch in distroml.epochs(range(EPOCHS)):
        trainer.sampler.set_epoch(epoch)
        may_die("top", epoch)
        dist.barrier()
        train_one_epoch(trainer, trainer.loader)
        trainer.scheduler.step()
        trainer.evaluate(epoch)
    return trainer


def persistent_workers():
    return across_functions(num_workers=1, persistent_workers=True)


def library():
    """Return a module that counts as installed."""
    module = sys.modules["averages"] = types.ModuleType("averages")
    module.__file__ = os.path.join(sysconfig.get_path("purelib"), "averages.py")
    exec(AVERAGES, vars(module))
    return module


def prefetcher():
    """The shape of timm. It changes its dataset between epochs, and has state in a library's object."""
    trainer = Trainer()
    loader, average = Prefetcher(trainer.loader), library().Average(trainer.model.module)
    for epoch in distroml.epochs(EPOCHS):
        trainer.sampler.set_epoch(epoch)
        trainer.loader.dataset.noise *= 2
        for _, batch in distroml.batches(enumerate(loader)):
            average.update(trainer.model.module, trainer.train(batch).item())
        trainer.evaluate(epoch)
    trainer.results += [average.total, average.layer.weight.tolist()]
    return trainer


def under_another_name():
    """No line has the text of a call of DistroML's functions, and an epoch begins its loader before the inner loop."""
    import distroml as dml

    trainer = Trainer()
    for epoch in dml.epochs(EPOCHS):
        trainer.sampler.set_epoch(epoch)
        dist.broadcast_object_list(shared := [f"epoch {epoch} of rank {dist.get_rank()}"])
        trainer.results += shared
        numbered = enumerate(trainer.loader)
        for _, batch in dml.batches(numbered):
            trainer.train(batch)
    return trainer


def only_numbers():
    """Its epochs are a plain range, although this file has the text "distroml.batches("."""
    trainer = Trainer()
    for epoch in distroml.epochs(EPOCHS):
        trainer.sampler.set_epoch(epoch)
        for batch in trainer.loader:
            trainer.train(batch)
    return trainer


def steps_within_numbers():
    trainer = Trainer()
    for _ in distroml.epochs(1):
        for _, batch in distroml.steps(BATCHES * EPOCHS, batches=trainer.loader):
            trainer.train(batch)
    return trainer


def resumes_by_itself():
    """Has a save of its own that lacks the optimizer, and is newer than the snapshot when an evaluation is killed."""
    trainer, start = Trainer(num_workers=1), 0
    if os.path.exists("last.pt"):
        start, weights = torch.load("last.pt")
        trainer.model.load_state_dict(weights)
    for epoch in distroml.epochs(tqdm(range(start, EPOCHS))):
        trainer.sampler.set_epoch(epoch)
        for _, batch in distroml.batches(enumerate(trainer.loader), model=trainer.model):
            trainer.train(batch)
        if dist.get_rank() == 0:
            torch.save((epoch + 1, trainer.model.state_dict()), "draft.pt")
            os.replace("draft.pt", "last.pt")
        dist.barrier()
        trainer.evaluate(epoch)
    return trainer


def evaluates_first():
    """Marks all of its loops, and reads a stream."""
    trainer = Trainer()
    loader = distroml.batches(DataLoader(Stream(), SIZE))
    trainer.evaluate(-1, distroml.batches)
    for epoch in distroml.epochs(range(EPOCHS)):
        trainer.evaluate(epoch, distroml.batches)
        for batch in loader:
            trainer.train(batch)
    return trainer


def flat():
    """The shape of llm.c."""
    trainer = Trainer()
    for step in distroml.batches(range(EPOCHS * BATCHES)):
        if step % BATCHES == 0:
            trainer.evaluate(step // BATCHES)
        trainer.train((torch.randn(SIZE, 4), torch.ones(SIZE)))
    return trainer


def endless(trainer):
    for epoch in itertools.count():
        trainer.sampler.set_epoch(epoch)
        yield from trainer.loader


def generator():
    """The shape of litgpt: one loop over an iterator that passes through its loader many times."""
    trainer = Trainer()
    batches = endless(trainer)
    for batch in distroml.batches(batches):
        if trainer.step == EPOCHS * BATCHES:
            break
        trainer.train(batch)
    return trainer


def cycle():
    trainer = Trainer()
    for _, batch in distroml.batches(zip(range(EPOCHS * BATCHES), itertools.cycle(trainer.loader))):
        trainer.train(batch)
    return trainer


def shuffled(samples, rng):
    while True:
        order = rng.permutation(len(samples.values))
        for start in range(0, len(order), SIZE):
            inputs = samples.values[order[start : start + SIZE]]
            yield inputs + rng.random(), inputs.sum(1)


def while_loop():
    """The shape of nanochat: it holds a batch ahead, and takes the next one in the middle of a step."""
    trainer, rng = Trainer(), np.random.default_rng(dist.get_rank())
    batches = distroml.batches(shuffled(trainer.loader.dataset, rng))
    batch = next(batches)
    while trainer.step < EPOCHS * BATCHES:
        for _ in range(2):
            (trainer.loss(batch) * rng.random()).backward()
            batch = next(batches)
        trainer.update()
    return trainer


def reads_in_its_steps():
    trainer = Trainer()
    batches = distroml.batches(trainer.loader)
    for _ in distroml.batches(range(EPOCHS * BATCHES)):
        if (batch := next(batches, None)) is None:
            trainer.sampler.set_epoch(trainer.step)
            batches = distroml.batches(trainer.loader)
            batch = next(batches)
        trainer.train(batch)
    return trainer


def while_over_epochs():
    trainer, epoch = Trainer(), 0
    while epoch < EPOCHS:
        trainer.sampler.set_epoch(epoch)
        for _, batch in distroml.batches(enumerate(trainer.loader)):
            trainer.train(batch)
        trainer.evaluate(epoch)
        epoch += 1
    return trainer


def unmarked_epochs():
    trainer = Trainer()
    for epoch in range(EPOCHS):
        trainer.sampler.set_epoch(epoch)
        for batch in distroml.batches(trainer.loader):
            trainer.train(batch)
    return trainer


def counts_remaining_epochs():
    """Resumes exactly by itself, so that the first round of its unmarked loop is then another epoch."""
    trainer = Trainer()
    parts = trainer.model, trainer.optimizer
    if os.path.exists(save := f"{dist.get_rank()}.pt"):
        trainer.step, states = torch.load(save)
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
    for _ in range(EPOCHS - trainer.step // BATCHES):
        for _ in distroml.batches(range(BATCHES)):
            torch.manual_seed(trainer.step)
            trainer.train((torch.randn(SIZE, 4), torch.ones(SIZE)))
        torch.save((trainer.step, [part.state_dict() for part in parts]), save)
    return trainer


def counted_outside():
    trainer = Trainer()
    for _ in distroml.epochs(range(EPOCHS)):
        for index, batch in enumerate(distroml.batches(trainer.loader)):
            trainer.train((batch[0] * index, batch[1]))
    return trainer


def one_iterator_for_all_epochs():
    trainer = Trainer()
    batches = endless(trainer)
    for _ in distroml.epochs(range(EPOCHS)):
        for batch in distroml.batches(itertools.islice(batches, BATCHES - 1)):
            trainer.train(batch)
    return trainer


def fetches_before_backward():
    """The shape of nanoGPT."""
    trainer = Trainer()
    batches = distroml.batches(endless(trainer))
    batch = next(batches)
    while trainer.step < EPOCHS * BATCHES:
        loss = trainer.loss(batch)
        batch = next(batches)
        loss.backward()
        trainer.update()
    return trainer


def uneven():
    trainer = Trainer()
    for _ in distroml.epochs(range(EPOCHS)):
        with trainer.model.join():
            for batch in distroml.batches(itertools.islice(trainer.loader, 5 - dist.get_rank())):
                trainer.loss(batch).backward()
                may_die("step", trainer.step)
                trainer.optimizer.step()
                trainer.step += 1
    return trainer


def three_levels():
    """Marks its phases too, within what was a ``while`` loop."""
    trainer = Trainer()
    for _ in distroml.epochs(iter(lambda: trainer.step < EPOCHS * BATCHES, False)):
        for phase in distroml.epochs(["warm", "cold"]):
            trainer.sampler.set_epoch(trainer.step)
            for batch in distroml.batches(itertools.islice(trainer.loader, len(phase) - 1)):
                trainer.train(batch)
        trainer.evaluate(trainer.step // BATCHES)
    return trainer


class Rounds:
    def __init__(self):
        self.done = 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.done == EPOCHS:
            raise StopIteration
        self.done += 1
        return self.done


def counting(rounds):
    while rounds.done < EPOCHS:
        yield rounds.done
        rounds.done += 1


def counter_object(wrap=iter):
    """The shape of SpeechBrain: the epochs are counted by an object, which the script's own save restores."""
    trainer, rounds = Trainer(), Rounds()
    if os.path.exists(save := f"{dist.get_rank()}.pt"):
        rounds.done = torch.load(save)
    for epoch in distroml.epochs(wrap(rounds)):
        trainer.sampler.set_epoch(rounds.done)
        for batch in distroml.batches(trainer.loader):
            trainer.train(batch)
        trainer.results.append((epoch, rounds.done))
        torch.save(rounds.done + (wrap is counting), save)
        trainer.evaluate(len(trainer.results) // 3)
    return trainer


def counting_generator():
    return counter_object(counting)


def miscounts_after_a_restart():
    """Its epochs depend on something that no snapshot holds."""
    trainer, is_first = Trainer(), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
    for _ in distroml.epochs(epoch for epoch in ((0, 1, 2, 3) if is_first else (0, 1, 1, 2, 3))):
        for batch in distroml.batches(trainer.loader):
            trainer.train(batch)
    return trainer


class Feed:
    """The shape of BasicSR's prefetcher."""

    def __init__(self, loader):
        self.loader = loader

    def rewind(self):
        self.position = iter(self.loader)

    def fetch(self):
        return next(self.position, None)


def behind_a_method():
    trainer = Trainer(num_workers=1)
    feed = Feed(trainer.loader)
    for epoch in distroml.epochs(range(EPOCHS)):
        trainer.sampler.set_epoch(epoch)
        feed.rewind()
        batch = feed.fetch()
        for _ in distroml.batches(itertools.count()):
            if batch is None:
                break
            trainer.train(batch)
            batch = feed.fetch()
        trainer.evaluate(epoch)
    return trainer


def made_in_first_step():
    """Has a loader's iterator and a generator, of which neither exists before the first step."""
    trainer = Trainer()
    trainer.data = trainer.more = None
    for step in distroml.batches(range(EPOCHS * BATCHES)):
        if trainer.more is None:
            trainer.more = distroml.batches(endless(trainer))
        if step % 2 == 0:
            trainer.data = iter(trainer.validation)
        trainer.loss(next(trainer.data)).backward()
        trainer.train(next(trainer.more))
    return trainer


def skips_to_its_save():
    """Reads past the batches of its own save before its loop, as litgpt did."""
    trainer, mark = Trainer(), distroml.batches
    data = iter(DataLoader(Samples(EPOCHS * BATCHES * SIZE), SIZE, shuffle=True))
    for _ in range(torch.load("step.pt") if os.path.exists("step.pt") else 0):
        next(data)
    for batch in mark(data):
        trainer.train(batch)
        if trainer.step == 5 and dist.get_rank() == 0:
            torch.save(trainer.step, "step.pt")
    return trainer


def one_pass_for_all_epochs():
    trainer = Trainer()
    loader = DataLoader(Samples(EPOCHS * BATCHES * SIZE), SIZE, shuffle=True)
    mark = distroml.batches
    data = iter(loader)
    for epoch in distroml.epochs(range(EPOCHS)):
        for batch in mark(itertools.islice(data, BATCHES)):
            trainer.train(batch)
        trainer.evaluate(epoch)
    return trainer


def makes_a_bar_at_its_top():
    """Has an object that cannot be copied only while an epoch runs, and a library's meters that come with the steps."""
    trainer, meters, kinds = Trainer(), {}, library()
    trainer.bar = None
    for epoch in distroml.epochs(range(EPOCHS)):
        trainer.bar = tqdm(total=BATCHES)
        for batch in distroml.batches(trainer.loader):
            loss = trainer.train(batch).item()
            meters.setdefault(epoch, kinds.Meter()).total += loss
            trainer.bar.update()
        trainer.bar = None
        trainer.evaluate(epoch)
        trainer.closed_bar = tqdm(trainer.results)
        trainer.closed_bar.close()
    trainer.results += [meter.total for meter in meters.values()]
    return trainer


def evaluation_makes_objects():
    """Its first evaluation makes a loader and opens a log, and each one keeps a copy of the DDP model."""
    trainer = Trainer()
    trainer.validation = trainer.best = None
    for epoch in distroml.epochs(range(EPOCHS)):
        for batch in distroml.batches(trainer.loader):
            trainer.train(batch)
        if trainer.validation is None:
            trainer.validation = DataLoader(Samples(6), 3, shuffle=True)
            trainer.log = open(f"{dist.get_rank()}.log", "a")  # noqa: SIM115
        print(epoch, file=trainer.log)
        trainer.evaluate(epoch)
        if epoch < EPOCHS - 1:
            trainer.best = copy.deepcopy(trainer.model)
    trainer.results += [tensor.tolist() for tensor in trainer.best.state_dict().values()]
    trainer.best = None
    trainer.log.close()
    trainer.results.append(Path(trainer.log.name).read_text().split())
    return trainer


class Cached(Samples):
    """Keeps the last large images, and their sizes beside them, as detection libraries do."""

    def __init__(self, count):
        super().__init__(count)
        self.images, self.sizes, self.recent = [None] * count, [None] * count, []

    def __getitem__(self, index):
        if self.images[index] is None:
            self.images[index], self.sizes[index] = np.full(4096, index), 4096
            self.recent.append(index)
        size = self.sizes[index] + 0
        if len(self.recent) > 5:
            oldest = self.recent.pop(0)
            self.images[oldest] = self.sizes[oldest] = None
        return self.values[index] * size / 4096, self.values[index].sum()


def caches_its_samples():
    trainer = Trainer()
    loader = DataLoader(Cached(BATCHES * SIZE), SIZE)
    for _ in distroml.epochs(range(EPOCHS)):
        for batch in distroml.batches(enumerate(loader)):
            trainer.train(batch[1])
    return trainer


def simulates():
    """Collects experience from a library's object that no snapshot can hold."""
    trainer, world = Trainer(), library().World()
    for _ in distroml.epochs(range(EPOCHS)):
        inputs = torch.full((SIZE, 4), world.move()) + torch.rand(SIZE, 4)
        for _ in distroml.batches(range(BATCHES)):
            trainer.train((inputs, torch.ones(SIZE)))
    return trainer


def reshuffles():
    """Shuffles a list further in each epoch, and makes a new loader that draws its order from the global generator."""
    trainer, order = Trainer(), list(range(BATCHES * SIZE * 2))
    for _ in distroml.epochs(range(EPOCHS)):
        random.shuffle(order)
        subset = Subset(trainer.loader.dataset, order[: BATCHES * SIZE])
        for _, batch in distroml.batches(enumerate(DataLoader(subset, SIZE, True, num_workers=1))):
            trainer.train(batch)
    return trainer


def stateful_loader():
    from torchdata.stateful_dataloader import StatefulDataLoader

    trainer = Trainer()
    loader = StatefulDataLoader(Samples(BATCHES * SIZE), SIZE, shuffle=True)
    for _ in distroml.epochs(range(EPOCHS)):
        for _, batch in distroml.batches(enumerate(loader)):
            trainer.train(batch)
    return trainer


def with_accelerate():
    """Has a loader that counts the epochs by itself."""
    from accelerate import Accelerator, DataLoaderConfiguration

    config = DataLoaderConfiguration(use_seedable_sampler=True)
    accelerator = Accelerator(cpu=True, dataloader_config=config, gradient_accumulation_steps=2)
    trainer = Trainer(wrap=lambda model: model)
    trainer.model, trainer.optimizer, loader = accelerator.prepare(
        trainer.model, trainer.optimizer, DataLoader(trainer.loader.dataset, SIZE, shuffle=True)
    )
    for _ in distroml.epochs(EPOCHS):
        for batch in distroml.batches(loader):
            with accelerator.accumulate(trainer.model):
                accelerator.backward(trainer.loss(batch))
                if accelerator.sync_gradients:
                    trainer.update()
    return trainer


def with_fabric():
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu", strategy="ddp", devices=2)
    fabric.launch()
    trainer = Trainer(wrap=lambda model: model)
    trainer.model, trainer.optimizer = fabric.setup(trainer.model, trainer.optimizer)
    loader = fabric.setup_dataloaders(DataLoader(trainer.loader.dataset, SIZE, shuffle=True))
    for _ in distroml.epochs(range(EPOCHS)):
        for batch in distroml.batches(loader):
            fabric.backward(trainer.loss(batch))
            trainer.update()
    return trainer


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    random.seed(dist.get_rank())
    np.random.seed(dist.get_rank())
    note("begins")
    trainer = globals()[sys.argv[1]]()
    weights = [tensor.tolist() for tensor in trainer.model.state_dict().values()]
    note(f"result {trainer.step} {weights} {trainer.results} {torch.rand(1).item()}")
    # If DDP is the last to hold Gloo's group, torch joins that group's threads with the GIL, for which one may be waiting.
    del trainer
    gc.collect()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
