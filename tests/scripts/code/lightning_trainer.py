"""In the manner of Lightning's Trainer: looks for its last checkpoint before the ranks meet, and logs to TensorBoard only."""

import lightning
import probe
import torch
import toy
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.model = toy.model()

    def training_step(self, batch):
        inputs, labels = batch
        loss = cross_entropy(self.model(inputs), labels)
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


classifier = Classifier()
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy="ddp",
    devices=toy.RANKS,
    max_epochs=toy.EPOCHS,
    log_every_n_steps=5,
    callbacks=[ModelCheckpoint("checkpoints", save_last=True)],
)
trainer.fit(classifier, DataLoader(toy.dataset(), toy.BATCH_SIZE), ckpt_path="last")
probe.report(classifier)
