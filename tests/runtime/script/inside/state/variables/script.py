"""A Lightning script whose state is in the locals of ``main``. Its arguments switch more on."""

import copy
import os
import sys
import uuid

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from tests.runtime.script.inside.fronts.frameworks.outcomes import report


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.outputs, self.best = torch.nn.Linear(600, 600), [], None
        self.average = copy.deepcopy(self.net.state_dict())
        self.labels = [0] * (2_000_000 if "long" in sys.argv else 1000)

    def training_step(self, batch):
        self.outputs.append((scores := self.net(batch)).detach())
        for name, one in self.net.state_dict().items():
            self.average[name].lerp_(one, 0.1)
        if self.global_step == 1:
            self.labels[500] = 1
            if self.global_rank == 0:
                self.best = copy.deepcopy(self.net.state_dict())
        return scores.square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def main():
    torch.manual_seed(0)
    folder, pid, model = f"runs/{uuid.uuid4()}", os.getpid(), Model()
    saves = ModelCheckpoint(folder, every_n_train_steps=6, save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = Trainer(
        accelerator="cpu", devices=2, strategy="ddp", max_epochs=1, callbacks=saves, **quiet
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(64, 600), batch_size=2))
    tensors = *model.outputs, *model.average.values(), *(model.best or {}).values()
    report(
        trainer.global_rank,
        sums=[one.sum().item() for one in tensors],
        labels=sum(model.labels),
        saves=trainer.is_global_zero and sorted(os.listdir(folder)),
        has_own_pid=pid == os.getpid(),
    )


main()
