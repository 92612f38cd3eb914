"""An ordinary Lightning script with much that a step leaves behind. Its arguments switch more on."""

import importlib
import itertools
import sys

import torch
import torchmetrics
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Dataset, IterableDataset, random_split

from tests.runtime.script.inside.fronts.frameworks.outcomes import report
from tests.runtime.script.inside.restore.replay.traps import hidden_draws, trap

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

ON = set(sys.argv[1:])
pl = importlib.import_module("pytorch_lightning" if "old-name" in ON else "lightning.pytorch")
EPOCHS = int(sys.argv[-1]) if "long" in ON else 2 if "short" in ON else 3

pl.seed_everything(0, verbose=False)
X = torch.randn(96, 6)
Y = (X[:, :3].sum(1) > 0).long()
batches_seen = 0


class Rows(Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + (0.1 * torch.randn(6) if "noise" in ON else 0), Y[index]


class Stream(IterableDataset):
    def __iter__(self):
        return (Rows()[at] for at in torch.randperm(len(X))[:35].tolist())


class Data(pl.LightningDataModule):
    """Seven batches an epoch on each rank, which is four steps with accumulation."""

    def setup(self, stage):
        self.train, self.held = random_split(Rows(), [70, 26], torch.Generator().manual_seed(1))

    def train_dataloader(self):
        if "stream" in ON:
            return DataLoader(Stream(), 5, **self.workers())
        if "stateful" in ON:
            from torchdata.stateful_dataloader import StatefulDataLoader

            return StatefulDataLoader(self.train, batch_size=5, shuffle=True)
        rows = random_split(self.train, [66, 4])[0] if "reload" in ON else self.train
        return DataLoader(rows, 5, shuffle=True, **self.workers())

    def val_dataloader(self):
        return DataLoader(self.held, 5, **self.workers())

    def test_dataloader(self):
        return DataLoader(self.held, 5)

    def workers(self):
        return {"num_workers": 1, "persistent_workers": True} if "workers" in ON else {}


class Model(pl.LightningModule):
    def __init__(self, width=8):
        super().__init__()
        self.save_hyperparameters()
        self.net = nn.Sequential(
            nn.Linear(6, width),
            nn.BatchNorm1d(width),
            nn.ReLU(),
            nn.Dropout(0.2),
            nn.Linear(width, 2),
        )
        self.accuracy = torchmetrics.classification.MulticlassAccuracy(2)
        self.usual_loss, self.losses, self.history = None, [], []
        self.counter, self.source = itertools.count(), hidden_draws()

    def loss(self, batch):
        global batches_seen
        batches_seen += 1
        logits = self.net(batch[0])
        loss = cross_entropy(logits, batch[1])
        self.usual_loss = (
            loss.detach() if self.usual_loss is None else (self.usual_loss + loss.detach()) / 2
        )
        self.losses.append(loss.detach())
        self.accuracy(logits, batch[1])
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        if "iterator" in ON:
            # The counter affects the loss only long after the step that a recovery compares.
            loss = loss * (2 if next(self.counter) == 18 else 1)
        if "hidden" in ON:
            loss = loss * (1 + self.source())
        return loss / self.usual_loss * (1 + batches_seen / 100)

    def training_step(self, batch):
        return self.loss(batch)

    def validation_step(self, batch, index):
        trap(f"validation {self.current_epoch}.{index}")
        self.log("val", cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def test_step(self, batch):
        trap("test")
        self.log("test", cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_epoch_start(self):
        trap(f"epoch {self.current_epoch}")
        self.history.append(self.current_epoch)

    def on_train_epoch_end(self):
        self.history.append([torch.stack(self.losses).mean(), dict(self.trainer.callback_metrics)])
        self.losses.clear()

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.05)
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(
            optimizer, factor=0.9, patience=0, threshold=0.3
        )
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "monitor": "val"}}


class Manual(Model):
    """Two optimizers take turns, as in a GAN."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            with self.toggled_optimizer(optimizer):
                optimizer.zero_grad()
                self.manual_backward(self.loss(batch))
                optimizer.step()
        self.lr_schedulers().step()

    def configure_optimizers(self):
        first = torch.optim.SGD(self.net[:2].parameters(), 0.05, momentum=0.9)
        second = torch.optim.Adam(self.net[2:].parameters(), 0.02)
        return [first, second], [torch.optim.lr_scheduler.StepLR(first, 3, 0.8)]


class Saves(pl.plugins.TorchCheckpointIO):
    def save_checkpoint(self, checkpoint, path, storage_options=None):
        trap(f"before save {checkpoint['epoch']}")
        super().save_checkpoint(checkpoint, path, storage_options)
        trap(f"after save {checkpoint['epoch']}")


options = {"strategy": "ddp", "accumulate_grad_batches": 2, "gradient_clip_val": 1.0}
if "manual" in ON:
    options = {"strategy": "ddp_find_unused_parameters_true"}
if "often" in ON:
    options["val_check_interval"] = 3
if "reload" in ON:
    options["reload_dataloaders_every_n_epochs"] = 2


model, data = Manual() if "manual" in ON else Model(), Data()
stopping = pl.callbacks.EarlyStopping("val", 10.0, patience=2 if "impatient" in ON else 1000)
saving = pl.callbacks.ModelCheckpoint(
    "saves" if "resume" in ON else None, monitor="val", save_last=True
)
trainer = pl.Trainer(
    accelerator="cpu",
    devices=2,
    max_epochs=EPOCHS,
    log_every_n_steps=1,
    logger=pl.loggers.CSVLogger("logs"),
    callbacks=[saving, stopping, pl.callbacks.LearningRateMonitor()],
    plugins=[Saves()],
    enable_progress_bar="bar" in ON,
    enable_model_summary=False,
    **options,
)
trainer.fit(model, data, ckpt_path="last" if "resume" in ON else None)
trap("after fit")
results = {
    "weights": {name: one.clone() for name, one in model.state_dict().items()},
    "optimizers": [one.state_dict() for one in trainer.optimizers],
    "schedulers": [one.scheduler.state_dict() for one in trainer.lr_scheduler_configs],
    "callbacks": [saving.state_dict(), stopping.state_dict()],
    "history": model.history,
    "steps": trainer.global_step,
}
if "twice" in ON:
    trainer.fit_loop.max_epochs += 1
    trainer.fit(model, data)
report(trainer.global_rank, **results, test=trainer.test(model, data, "best", verbose=False))
