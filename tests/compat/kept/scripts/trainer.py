"""What the scripts of the archived states share. A step raises before update ``FAIL``.

All its arithmetic is exact, so each processor gives the same bits.
"""

import json
import os
import random
import sys

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.multiprocessing.set_start_method("fork", force=True)  # the script has no main guard

EPOCHS, BATCHES = 3, 4


class Rows(TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] + random.randrange(3)


class Trainer:
    def __init__(self, workers=0, shards=1):
        random.seed(1)
        np.random.seed(2)
        torch.manual_seed(3)
        self.layer = nn.Linear(3, 1, dtype=torch.float64)
        for parameter in self.layer.parameters():
            nn.init.ones_(parameter)
        self.layer.register_buffer("packed", torch.zeros(4096, dtype=torch.float64))
        self.optimizer = torch.optim.SGD(self.layer.parameters(), lr=1.0, momentum=0.5)
        self.scheduler = torch.optim.lr_scheduler.StepLR(self.optimizer, 5, 0.5)
        rows = Rows(torch.arange(6 * BATCHES * shards, dtype=torch.float64).view(-1, 3))
        self.loader = DataLoader(rows, 2, shuffle=True, num_workers=workers)
        self.model, self.sums = self.layer, []
        self.log = open(f"log-{os.environ['RANK']}.txt", "w")  # noqa: SIM115

    def step(self, batch, backward=torch.Tensor.backward):
        if str(len(self.sums) + 1) == os.environ.get("FAIL"):
            raise ValueError("a bug")
        noise = torch.randint(4, (3,)) + np.random.randint(4) + int(os.environ["RANK"])
        backward(self.model(batch + noise).sum())
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()
        self.sums.append(int(batch.sum()))
        self.layer.packed += sum(self.sums)
        print(len(self.sums), file=self.log, flush=True)
        if os.environ["RANK"] == "0":
            weights = {key: value.sum().item() for key, value in self.layer.state_dict().items()}
            sys.stdout.write(f"update {len(self.sums)} {json.dumps(weights)}\n")
