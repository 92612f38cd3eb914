import torch
from trainer import EPOCHS, Trainer

import distroml

torch.distributed.init_process_group("gloo")
trainer = Trainer(workers=1)
trainer.model = torch.nn.parallel.DistributedDataParallel(trainer.layer)
for _epoch in distroml.epochs(range(EPOCHS), every=1):
    for _index, batch in distroml.batches(enumerate(trainer.loader)):
        trainer.step(batch)
torch.distributed.barrier()
