"""A byte bigram model, trained on the ``text`` field of a registered dataset.

Each sample is used exactly once per epoch, even across failures.

distroml dataset add notes s3://bucket/notes/ --format text
distroml submit --workers 4 -- python registered.py notes
"""

import sys

import torch
from torch import nn

import distroml


def pairs_of_bytes(samples):
    text = torch.tensor(list("".join(f"\n{sample['text']}\n" for sample in samples).encode()))
    return text[:-1], text[1:]


torch.manual_seed(0)
model = nn.Embedding(256, 256)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)

run = distroml.elastic(model, optimizer)
batches = run.batches(distroml.dataset(sys.argv[1]), batch_size=32, collate=pairs_of_bytes)
for step in run.steps(3 * batches.batches_per_epoch):
    inputs, targets = next(batches)
    loss = nn.functional.cross_entropy(model(inputs), targets)
    optimizer.zero_grad()
    (loss * batches.weight).backward()
    optimizer.step()
    if run.rank == 0 and step % 10 == 0:
        print(f"step {step + 1}: loss {loss.item():.4f}")
