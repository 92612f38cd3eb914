"""In the manner of the elastic ImageNet example: loader processes, meters, and a checkpoint that is renamed into place."""

import os

import probe
import torch
import torch.distributed as dist
import toy
from torch.distributed.elastic.multiprocessing.errors import record
from torch.distributed.elastic.utils.data import ElasticDistributedSampler
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

CHECKPOINT = "checkpoint.pth.tar"


def newest_checkpoint():
    """Return the newest checkpoint of any rank, since the example does not assume a shared file system."""
    found = [None] * dist.get_world_size()
    own = torch.load(CHECKPOINT) if os.path.isfile(CHECKPOINT) else {"epoch": -1}
    dist.all_gather_object(found, own, group=dist.new_group(backend="gloo"))
    return max(found, key=lambda saved: saved["epoch"])


def train(model, optimizer, loader, epoch):
    loader.sampler.set_epoch(epoch)
    total = 0.0
    for batch, (inputs, labels) in enumerate(loader, start=1):
        loss = cross_entropy(model(inputs), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        total += loss.item()
        print(f"Epoch: [{epoch}][{batch:2}/{len(loader)}]\tLoss {loss:.4e} ({total / batch:.4e})")


@record
def main():
    dist.init_process_group("gloo", init_method="env://")
    model = DistributedDataParallel(toy.model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    data = toy.dataset()
    sampler = ElasticDistributedSampler(data)
    loader = DataLoader(data, toy.BATCH_SIZE, sampler=sampler, num_workers=1)
    saved = newest_checkpoint()
    if saved["epoch"] >= 0:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    for epoch in range(saved["epoch"] + 1, toy.EPOCHS):
        train(model, optimizer, loader, epoch)
        if os.environ["LOCAL_RANK"] == "0":
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save({**state, "epoch": epoch}, f"{CHECKPOINT}.tmp")
            os.rename(f"{CHECKPOINT}.tmp", CHECKPOINT)
    probe.report(model)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
