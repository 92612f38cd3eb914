from trainer import BATCHES, EPOCHS, Trainer

import distroml

trainer = Trainer()
for _step, batch in distroml.steps(EPOCHS * BATCHES, batches=trainer.loader, every=1):
    trainer.step(batch)
