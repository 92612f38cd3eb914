from accelerate import Accelerator
from trainer import EPOCHS, Trainer

import distroml

accelerator = Accelerator(cpu=True)
trainer = Trainer(shards=accelerator.num_processes)
trainer.model, trainer.optimizer, trainer.loader, trainer.scheduler = accelerator.prepare(
    trainer.layer, trainer.optimizer, trainer.loader, trainer.scheduler
)
for _epoch in distroml.epochs(EPOCHS):
    for batch in trainer.loader:
        trainer.step(batch, accelerator.backward)
accelerator.wait_for_everyone()
