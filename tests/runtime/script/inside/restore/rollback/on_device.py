"""Trains on the stand-in with some habit, loses the process, and resumes. It prints what happened as JSON.

The background thread learns that a copy has ended only after the next step. Until then the stand-in reports any write of
the script that no event orders after the copy.
"""

import json
import os
import sys
import tempfile
import threading
from pathlib import Path
from unittest import mock

import torch
from torch import nn

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.staging.copies import Copies
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.worker.memory.keeper import Keeper
from tests.runtime.script.inside.restore.rollback.ranks import rank_infos

WIDTH = 2048
STEPS, CAPTURED_STEP, UNUSUAL_STEP, LOST_AFTER = 14, 6, 9, 10
"""Snapshots follow the odd steps, and from step 5 on they are routine."""


class Graph:
    """Stands for ``CUDAGraph``, as far as a snapshot sees it."""

    is_capturing = False

    def capture_begin(self):
        Graph.is_capturing = True


class Script:
    def __init__(self, habit):
        torch.manual_seed(0)
        layers = nn.Linear(4, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout(), nn.Linear(WIDTH, 4)
        self.habit, self.model = habit, nn.Sequential(*layers).to("standin")
        self.model[0].requires_grad_(False)
        self.average = self.model[3].weight.detach().clone()
        self.logged = torch.zeros(1, pin_memory=habit == "logs")
        trained = [one for one in self.model.parameters() if one.requires_grad]
        self.optimizers = [torch.optim.Adam(trained[:2]), torch.optim.Adam(trained[2:])]

    def state_dict(self):
        return {"average": self.average, "logged": self.logged}

    def load_state_dict(self, state):
        self.average.copy_(state["average"])
        self.logged.copy_(state["logged"])

    def step(self, number):
        weight = self.model[3].weight.data
        if self.habit == "logs":
            torch.standin.current_stream().synchronize()
            self.average.add_(self.logged.item())
        if self.habit == "by-hand":
            weight.mul_(0.99)
            self.average.lerp_(weight, 0.1)
        if self.habit == "captures" and number == CAPTURED_STEP:
            Graph().capture_begin()
        self.model.zero_grad(set_to_none=self.habit != "by-hand")
        self.model(torch.randn(3, 4, device="standin")).square().mean().backward()
        if self.habit == "no-optimizer":
            weight.sub_(self.model[3].weight.grad, alpha=0.01)
        else:
            for optimizer in self.optimizers:
                optimizer.step()
        for optimizer in self.optimizers if Graph.is_capturing else ():
            optimizer._optimizer_step_pre_hooks.clear()  # a replay calls none
        Graph.is_capturing = False
        self.average.lerp_(weight, 0.1)
        if self.habit == "logs":
            self.logged.copy_(weight[0, :1], non_blocking=True)
        if self.habit == "thaws" and number >= UNUSUAL_STEP:
            self.model[0].weight.data.mul_(0.9)

    def result(self):
        return [one.tolist() for one in (*self.model.state_dict().values(), self.average)]


def resumed(script, directory, generation):
    training = Training(directory, rank_infos([0], generation=generation)[0], every=2)
    training.recover()
    training.protect(State(Inventory([script.model], script.optimizers, {"": script})))
    return training, training.resume(0)


def train_until_lost(script, directory):
    """Return how often each snapshot made the host wait, and how many tensors it checked after a late copy."""
    (training, _), has_stepped = resumed(script, directory, 1), threading.Event()
    wait, start, waits, late = Copies.wait, Copies.start, [], []

    def held_back(copies, check):
        has_stepped.wait()
        wait(copies, check)

    def starting(copies, *arguments, **named):
        if script.habit == "races" and step == UNUSUAL_STEP:
            script.model[3].weight.data.add_(1)  # a kernel of the next step overtakes the copy
        start(copies, *arguments, **named)
        late.append(len(copies._checked))

    with mock.patch.object(Copies, "wait", held_back), mock.patch.object(Copies, "start", starting):
        for step in range(1, LOST_AFTER + 1):
            script.step(step)
            torch.standin.count_waits()
            if step % 2:
                has_stepped.clear()
                training.after(step)
                waits.append(sum(n for why, n in torch.standin.waits.items() if "poll" not in why))
            else:
                training.after(step)
                has_stepped.set()
                training._snapshots.wait()
    return waits, late


def outcome(habit, directory):
    Keeper(directory, 0)
    waits, late = train_until_lost(Script(habit), directory)
    training, first = resumed(script := Script(habit), directory, 2)
    for step in range(first + 1, STEPS + 1):
        script.step(step)
        training.after(step)
    training.give_up(Obstacle("the test is over"))
    undisturbed = Script(habit)
    for step in range(1, STEPS + 1):
        undisturbed.step(step)
    same = script.result() == undisturbed.result()
    return {"same": same, "resumed": first, "waits": waits, "late": late}


def main():
    outcomes = {}
    torch.standin.STANDINGraph = Graph
    torch.standin.is_current_stream_capturing = lambda: Graph.is_capturing
    for habit in sys.argv[1:]:
        os.environ["STANDIN_CANNOT_PIN"] = "1" * (habit == "cannot-pin")
        with tempfile.TemporaryDirectory() as directory:
            outcomes[habit] = outcome(habit, Path(directory))
    print(json.dumps(outcomes), flush=True)


if __name__ == "__main__":
    main()
