"""A loop in the manner of Accelerate's examples, in functions. Its arguments switch more on."""

import copy
import itertools
import sys

import torch
from accelerate import Accelerator
from accelerate.utils import DataLoaderConfiguration, ProjectConfiguration, set_seed
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset
from tqdm import tqdm

import distroml
from tests.runtime.script.inside.fronts.frameworks.outcomes import report
from tests.runtime.script.inside.restore.replay.traps import hidden_draws, trap

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

ON = set(sys.argv[1:])
EPOCHS = int(sys.argv[-1]) if "long" in ON else 3
SOURCE = hidden_draws()


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return (self.rows[at] for at in torch.randperm(len(self.rows)).tolist())


def noisy(samples):
    inputs, labels = torch.utils.data.default_collate(samples)
    return inputs + 0.1 * torch.randn_like(inputs), labels


def train(accelerator, model, average, optimizer, scheduler, loader, steps):
    """Seven batches on each rank, which is four steps."""
    model.train()
    total = 0
    batches = itertools.islice(loader, 6) if "islice" in ON else loader
    for index, (inputs, labels) in enumerate(
        tqdm(batches, disable=False, file=sys.stdout, mininterval=60)
    ):
        with accelerator.accumulate(model):
            loss = cross_entropy(model(inputs), labels) * (1 + index / 10 + steps / 100)
            if "hidden" in ON:
                loss = loss * (1 + SOURCE())
            total += loss.detach()
            accelerator.backward(loss)
            if accelerator.sync_gradients:
                accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:
            steps += 1
            if "late" in ON:  # hidden state that shows in no gradient, and only in the last update
                next(model.parameters()).data.add_(SOURCE() * (steps == 10))
            for mean, weight in zip(average.parameters(), model.parameters(), strict=True):
                mean.data.lerp_(weight.data, 0.1)
        if steps == 10 and ON & {"break", "return"}:
            break
    return total, steps


def evaluate(accelerator, model, loader, epoch):
    model.eval()
    losses = []
    for index, (inputs, labels) in enumerate(loader):
        trap(f"evaluation {epoch}.{index}")
        with torch.no_grad():
            losses.append(
                accelerator.gather_for_metrics(
                    cross_entropy(model(inputs), labels, reduction="none")
                )
            )
    return torch.cat(losses).mean().item()


def fit(accelerator, model, average, optimizer, scheduler, loaders, history):
    steps, best = 0, float("inf")
    for epoch in range(EPOCHS) if "range" in ON else distroml.epochs(EPOCHS):
        if "evaluate-first" in ON:
            evaluate(accelerator, model, loaders[1], epoch)
        accelerator.save(model.state_dict(), f"before-{epoch % 3}.pt")
        trap(f"epoch {epoch}")
        total, steps = train(accelerator, model, average, optimizer, scheduler, loaders[0], steps)
        loss = evaluate(accelerator, model, loaders[1], epoch)
        best = min(best, loss)
        history.append([epoch, steps, total, loss, best])
        if "late" not in ON:  # after a restart its folder would exist
            accelerator.save_state()
        trap(f"after save {epoch}")
        if steps == 10 and "break" in ON:
            break
        if steps == 10 and "return" in ON:
            return


def main():
    project = ProjectConfiguration(".", automatic_checkpoint_naming=True, total_limit=2)
    loading = DataLoaderConfiguration(use_stateful_dataloader="stateful" in ON)
    accelerator = Accelerator(
        cpu=True, gradient_accumulation_steps=2, project_config=project, dataloader_config=loading
    )
    accelerator.register_save_state_pre_hook(lambda *_: trap(f"save {project.iteration}"))
    set_seed(0)
    inputs = torch.randn(96, 6)
    labels = (inputs[:, :3].sum(1) > 0).long()
    model = nn.Sequential(
        nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Dropout(0.2), nn.Linear(8, 2)
    )
    average = copy.deepcopy(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 8 * EPOCHS)
    more = (
        {"num_workers": 1, "persistent_workers": True, "collate_fn": noisy}
        if "workers" in ON
        else {}
    )
    training = DataLoader(TensorDataset(inputs[:70], labels[:70]), 5, shuffle=True, **more)
    if "stream" in ON:
        training = DataLoader(Stream(training.dataset), 5, collate_fn=noisy)
    held = DataLoader(TensorDataset(inputs[70:], labels[70:]), 5, **more)
    model, optimizer, scheduler, *loaders = accelerator.prepare(
        model, optimizer, scheduler, training, held
    )
    history = []
    fit(accelerator, model, average, optimizer, scheduler, loaders, history)
    trap("after the loop")
    report(
        accelerator.process_index,
        weights=model.state_dict(),
        average=average.state_dict(),
        optimizer=optimizer.state_dict(),
        scheduler=scheduler.state_dict(),
        history=history,
    )
    accelerator.end_training()


main()
