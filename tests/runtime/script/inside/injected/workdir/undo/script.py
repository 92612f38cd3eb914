"""A training script with the habits for files that public programs have.

``KILLS`` lists where each start is killed, as ``step:7``, ``evaluation:1``, ``save:1`` or ``recovery:0``.
"""

import csv
import glob
import io
import json
import logging
import os
import shutil
import signal
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.tensorboard import SummaryWriter

import distroml

logging.basicConfig(filename=f"rank-{os.environ['RANK']}.log", format="%(message)s", level="INFO")


def is_killed(place, number):
    start, kills = int(os.environ["TORCHELASTIC_RESTART_COUNT"]), os.environ["KILLS"].split()
    return kills[start : start + 1] == [f"{place}:{number}"] and dist.get_rank() == 0


def may_die(place, number):
    if is_killed(place, number):
        os.kill(os.getpid(), signal.SIGKILL)


def save(model, path, epoch):
    if is_killed("save", epoch):
        torch.save(model.state_dict(), buffer := io.BytesIO())
        Path(path).write_bytes(buffer.getvalue()[:300])
        may_die("save", epoch)
    torch.save(model.state_dict(), path)


def save_in_background(model, path):
    state, has_begun = {"weight": model.module.weight.detach().clone()}, threading.Event()

    def write():
        with open(path, "wb") as file:
            has_begun.set()
            time.sleep(2)
            torch.save(state, file)

    threading.Thread(target=write).start()
    has_begun.wait()


class Tee:
    def __init__(self, path):
        self.file, self.stream = open(path, "w"), sys.stdout  # noqa: SIM115

    def write(self, text):
        self.file.write(text)
        return self.stream.write(text)

    def flush(self):
        self.file.flush()
        self.stream.flush()


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    is_first = dist.get_rank() == 0
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if os.path.exists("last.pt"):
        model.load_state_dict(torch.load("last.pt"))
    logging.info("starting")
    Path("all.log").write_text("")
    folder = writer = None
    if is_first:
        folder = Path("runs", f"{len(glob.glob('runs/*')):03d}")
        folder.mkdir(parents=True)
        writer, sys.stdout = SummaryWriter(folder), Tee(folder / "out.txt")
        print("the arguments")
        torch.save(model.state_dict(), "best.pt")
    dist.barrier()
    may_die("recovery", 0)
    step = 0
    for epoch in distroml.epochs(range(3)):
        logging.info("epoch %d", epoch)
        for inputs in distroml.batches(torch.linspace(-1, 1, 32).view(4, 2, 4)):
            loss = model(inputs).square().mean()
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            logging.info("step %d: %.6f", step, loss.item())
            with open("all.log", "a") as file:
                file.write(f"step {step}\n")
            if is_first:
                print(f"step {step}")
                writer.add_scalar("loss", loss.item(), step)
                writer.flush()
                if step == 5:
                    save_in_background(model, "slow.pt")
            dist.barrier()
            may_die("step", step)
            step += 1
        if is_first:
            is_new = not (folder / "summary.csv").exists()
            with open(folder / "summary.csv", "a") as file:
                csv.writer(file).writerows([["epoch", "step"]] * is_new + [[epoch, step]])
            with open("epochs.jsonl", "a") as file:
                file.write(json.dumps({"epoch": epoch}) + "\n")
            may_die("evaluation", epoch)
            if epoch:
                os.remove(folder / f"epoch-{epoch - 1}.pt")
            save(model, "last.pt", epoch)
            shutil.copyfile("last.pt", folder / f"epoch-{epoch}.pt")
            if epoch == 0:
                shutil.copyfile("last.pt", "best.pt")
        dist.barrier()
    if is_first:
        writer.close()
    dist.destroy_process_group()


main()
