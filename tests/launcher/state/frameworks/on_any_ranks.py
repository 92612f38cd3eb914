"""One training without dropout in the framework that ``FRAMEWORK`` names. It has a fixed batch for each rank.

Each rank prints the samples and the rate of each update, and rank 0 the last weights. Variables of the environment
choose a variant.
"""

import functools
import json
import math
import os
import time

import torch
from habits import RANK, say, updated
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import distroml
from distroml.runtime.script.inside.injected import line

WORLD_SIZE, option = int(os.environ["WORLD_SIZE"]), os.environ.get
SIZE, ACCUMULATION = int(option("SIZE", 96)), int(option("ACCUMULATION", 1))
BATCH = 12 // WORLD_SIZE if "DIVIDES" in os.environ else int(option("BATCH", 6))
FRAMEWORK, STEPS, IS_SHARDED = option("FRAMEWORK"), int(option("STEPS", -1)), "FSDP" in os.environ
torch.manual_seed(0)
INPUTS = torch.randn(SIZE, 6)
seen, rates = [], []


def row(number):
    return {"number": number, "inputs": INPUTS[number], "labels": INPUTS[number].sum().sin()}


class Rows(Dataset):
    def __len__(self):
        return SIZE

    def __getitem__(self, number):
        return row(number)


class Stream(IterableDataset):
    def __init__(self, is_divided):
        self.is_divided = is_divided

    def __iter__(self):
        return map(row, range(RANK, SIZE, WORLD_SIZE) if self.is_divided else range(SIZE))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.norm, self.last = nn.Linear(6, 7), nn.LayerNorm(7), nn.Linear(7, 1)

    def forward(self, number, inputs, labels):
        if self.training:
            seen.extend(number.tolist())
        outputs = self.last(self.norm(self.first(inputs)).tanh()).squeeze(1)
        return {"loss": nn.functional.mse_loss(outputs, labels)}


def watched(optimizer):
    def note(*_):
        rates[:] = [optimizer.param_groups[0]["lr"]]

    optimizer.register_step_pre_hook(note)
    return optimizer


def report(step):
    say(f"took {json.dumps([step, WORLD_SIZE, RANK, rates[0], seen])}")
    seen.clear()
    updated(step)
    if option("AWAITS_GROWTH") == str(step) and WORLD_SIZE == 1:
        say("it awaits a host")
        while not os.path.exists(os.path.join(os.environ[line.DIRECTORY], line.GROW)):
            time.sleep(0.05)


def decay(step, *, total):
    return max(0.0, 1 - step / total)


def with_trainer(net, rows):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Reports(TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **more):
            rates[:] = [optimizer.param_groups[0]["lr"]]

        def on_step_end(self, args, state, control, **more):
            report(state.global_step)

        def on_log(self, args, state, control, logs, **more):
            if RANK == 0 and "loss" in logs:
                say(f"loss of step {state.global_step}: {logs['loss']}")

    fsdp = (
        {"fsdp": True, "fsdp_config": {"version": 2, "sync_module_states": False}}
        if IS_SHARDED
        else {}
    )
    arguments = TrainingArguments(
        "out",
        num_train_epochs=3,
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        learning_rate=0.01,
        logging_steps=5,
        save_strategy="no",
        use_cpu=True,
        bf16=False,
        disable_tqdm=True,
        report_to=[],
        **fsdp,
    )
    Trainer(net, arguments, train_dataset=rows, callbacks=[Reports()]).train()


def with_lightning(net, rows):
    import lightning.pytorch as pl
    from torch.distributed.fsdp import fully_shard

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.reported = net, 0

        def configure_model(self):
            if IS_SHARDED:
                fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def train_dataloader(self):
            # On one rank, Lightning adds no such sampler.
            is_stream = isinstance(rows, Stream)
            sampler = (
                None if is_stream else torch.utils.data.DistributedSampler(rows, WORLD_SIZE, RANK)
            )
            return DataLoader(rows, BATCH, sampler=sampler)

        def training_step(self, batch):
            self.log("loss", loss := self.net(**batch)["loss"], on_epoch=True)
            return loss

        def validation_step(self, batch, number):
            if RANK == number == 0 and not self.trainer.sanity_checking:
                say(f"validation after {self.global_step}")

        def on_train_batch_end(self, *_):
            if self.global_step > self.reported:
                self.reported = self.global_step
                report(self.global_step)

        def configure_optimizers(self):
            optimizer = watched(torch.optim.AdamW(self.parameters(), lr=0.01))
            total = self.trainer.estimated_stepping_batches
            schedule = torch.optim.lr_scheduler.LambdaLR(
                optimizer, lambda step: decay(step, total=total)
            )
            return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=devices,
        num_nodes=WORLD_SIZE // devices,
        strategy=pl.strategies.ModelParallelStrategy(WORLD_SIZE, 1) if IS_SHARDED else "auto",
        max_epochs=3,
        max_steps=STEPS,
        accumulate_grad_batches=ACCUMULATION,
        val_check_interval=3 * ACCUMULATION,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Model(), val_dataloaders=DataLoader(Rows(), SIZE))


def with_accelerate(net, rows):
    """Train as the examples of Transformers do without its Trainer."""
    from accelerate import Accelerator, DataLoaderConfiguration, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(fsdp_version=2) if IS_SHARDED else None
    accelerator = Accelerator(
        cpu=True,
        fsdp_plugin=plugin,
        gradient_accumulation_steps=ACCUMULATION,
        dataloader_config=DataLoaderConfiguration(use_seedable_sampler=True),
    )
    optimizer = watched(torch.optim.AdamW(net.parameters(), lr=0.01))
    loader = DataLoader(rows, BATCH, shuffle=isinstance(rows, Rows))
    model, optimizer, loader = accelerator.prepare(net, optimizer, loader)
    per_epoch = math.ceil(math.ceil(SIZE / BATCH / WORLD_SIZE) / ACCUMULATION)
    steps = STEPS if STEPS > 0 else 3 * per_epoch
    function = functools.partial(decay, total=steps * WORLD_SIZE)
    schedule = accelerator.prepare(torch.optim.lr_scheduler.LambdaLR(optimizer.optimizer, function))
    count = 0
    for _epoch in distroml.epochs(math.ceil(steps / per_epoch)):
        for number, batch in enumerate(loader, 1):
            with accelerator.accumulate(model):
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            is_last = accelerator.gradient_state.end_of_dataloader
            assert isinstance(rows, Stream) or is_last == (number == len(loader))
            if accelerator.sync_gradients:
                count += 1
                report(count)
            if count >= steps:
                break


trained = Net()
data = Stream(is_divided=FRAMEWORK == "lightning") if "STREAM" in os.environ else Rows()
{"trainer": with_trainer, "lightning": with_lightning, "accelerate": with_accelerate}[FRAMEWORK](
    trained, data
)
assert hasattr(trained.first.weight, "full_tensor") == IS_SHARDED
whole = [one.full_tensor() if hasattr(one, "full_tensor") else one for one in trained.parameters()]
if RANK == 0:
    say(f"weights {torch.cat([one.flatten() for one in whole]).tolist()}")
