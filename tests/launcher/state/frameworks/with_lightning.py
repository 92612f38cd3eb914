"""A Lightning script with dropout, batch norm, validation and three epochs. ``FSDP`` shards it with FSDP2."""

import os
import time

import lightning.pytorch as pl
import torch
from habits import finished, say, spoiled, updated
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

ranks, is_sharded = int(os.environ["WORLD_SIZE"]), "FSDP" in os.environ


class Model(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(
            nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 2)
        )

    def configure_model(self):
        if is_sharded:
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        self.log("loss", loss)
        return spoiled(loss, self.global_step + 1)

    def validation_step(self, batch):
        self.log("val", nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_batch_end(self, *_):
        updated(self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.05)


class Endings(pl.Callback):
    def setup(self, trainer, module, stage):
        folder = trainer.log_dir
        if trainer.is_global_zero:  # as LightningCLI writes its config.yaml
            os.makedirs(folder, exist_ok=True)
            with open(os.path.join(folder, "settings.txt"), "w") as file:
                print(trainer.max_epochs, file=file)

    def on_exception(self, trainer, module, exception):
        say(f"Lightning handles {type(exception).__name__}")


pl.seed_everything(0, verbose=False)
inputs = torch.randn(32 * ranks, 6)
rows, model = TensorDataset(inputs, (inputs.sum(1) > 0).long()), Model()
trainer = pl.Trainer(
    accelerator="cpu",
    devices=ranks,
    strategy=pl.strategies.ModelParallelStrategy(ranks, 1) if is_sharded else "auto",
    max_epochs=int(os.environ.get("EPOCHS", 3)),
    log_every_n_steps=1,
    logger=pl.loggers.CSVLogger(
        time.strftime(os.environ.get("LOGS", "logs")),
        flush_logs_every_n_steps=int(os.environ.get("FLUSH", 100)),
    ),
    callbacks=[Endings()],
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(
    model,
    DataLoader(rows, 4, shuffle=True),
    DataLoader(rows, 16),
    ckpt_path=os.environ.get("RESUME"),
)
finished(model)
