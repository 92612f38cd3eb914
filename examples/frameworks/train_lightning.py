"""An unmodified Lightning script that loses no step when a worker dies.

distroml submit --workers 2 --in-place -- python train_lightning.py
"""

import argparse
import os

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset, random_split


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 4))

    def training_step(self, batch):
        inputs, labels = batch
        loss = cross_entropy(self.net(inputs), labels)
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch):
        inputs, labels = batch
        self.log("accuracy", (self.net(inputs).argmax(1) == labels).float().mean(), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=4)
options = parser.parse_args()

lightning.seed_everything(0)
points = torch.randn(1280, 16)
training, held_out = random_split(TensorDataset(points, points[:, :4].argmax(1)), [1024, 256])

trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=int(os.environ.get("WORLD_SIZE", "1")),
    max_epochs=options.epochs,
    log_every_n_steps=4,
    logger=CSVLogger("logs"),
    callbacks=[ModelCheckpoint("checkpoints", save_last=True)],
)
# The checkpoint is only needed when all workers are lost at once.
trainer.fit(
    Classifier(), DataLoader(training, 32, shuffle=True), DataLoader(held_out, 32), ckpt_path="last"
)
trainer.print(f"accuracy {trainer.callback_metrics['accuracy']:.4f}")
