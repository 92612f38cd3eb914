"""A training loop whose surviving ranks keep running when a rank is lost.

    distroml submit --workers 4 -- python elastic.py

Kill a rank during training, and the last line of output stays the same. ``python elastic.py`` trains on one rank.
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import distroml

STEPS = 1000


def main() -> None:
    torch.manual_seed(0)
    points = torch.randn(4096, 2)
    inside = (points.norm(dim=1) < 1).long()
    loader = DataLoader(TensorDataset(points, inside), batch_size=32, shuffle=True)
    model = nn.Sequential(
        nn.Linear(2, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.1), nn.Linear(64, 2)
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)

    run = distroml.elastic(model, optimizer, scheduler)
    batches = run.batches(loader)
    for step in run.steps(STEPS):
        inputs, targets = next(batches)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        if step % 10 == 0:
            distroml.log(loss=run.mean(loss))

    if run.rank == 0:
        scores = model.eval()(points).detach()
        accuracy = (scores.argmax(dim=1) == inside).float().mean()
        print(f"accuracy {accuracy:.3f}, loss {nn.functional.cross_entropy(scores, inside):.9f}")


if __name__ == "__main__":
    main()
