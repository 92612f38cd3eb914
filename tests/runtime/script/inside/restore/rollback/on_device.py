"""Trains on the stand-in with some habit, loses the process, and resumes. It prints what happened as JSON.

The background thread learns that a copy has ended only after the next step. Until then the stand-in reports any write of
the script that no event orders after the copy.
"""

import json
import os
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

import torch
from torch import nn

from distroml.model.layout.obstacles import Obstacle
from distroml.runtime.script.inside.restore.rollback.blobs.tensors import State
from distroml.runtime.script.inside.restore.rollback.staging import late, pinning, preparation
from distroml.runtime.script.inside.restore.rollback.staging.copies import Copies
from distroml.runtime.script.inside.restore.rollback.training import Training
from distroml.runtime.script.inside.state.capture.digests import ROW_BYTES
from distroml.runtime.script.inside.state.inventory import Inventory
from distroml.runtime.script.worker.memory.keeper import Keeper
from tests.runtime.script.inside.restore.rollback.ranks import rank_infos

WIDTH = 2048
STEPS, CAPTURED_STEP, UNUSUAL_STEP, LOST_AFTER = 14, 6, 9, 10
"""Snapshots follow the odd steps, and from step 5 on they are routine."""
SMALL_LIMITS = (
    (late, "PART_BYTES", 3 * ROW_BYTES),
    (late, "BATCH_PARTS", 1),
    (pinning, "RANGE_BYTES", 3 * 4096),
    (preparation, "RANGE_BYTES", 3 * 4096),
    (preparation, "WORTH_BYTES", 1),
)
"""With these, the small tensors here are cut and queued as large ones are."""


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
        self.copies = None
        """The copies of the process that will be lost."""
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
        if number == UNUSUAL_STEP + 1:
            self.surprise(weight)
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

    def surprise(self, weight):
        """Do something just after a snapshot that no earlier step has done."""
        if self.habit == "reads-gradient":
            self.average.add_(self.model[3].weight.grad)
        if self.habit == "accumulates":
            self.model(torch.ones(3, 4, device="standin")).sum().backward()
        if self.habit in ("offloads", "frees"):
            saved, storage = weight.clone(), weight.untyped_storage()
            torch.standin.synchronize()
            if self.habit == "offloads":
                storage.resize_(0)
            else:
                torch._C.StorageBase.resize_(storage, 0)
                self.let_copies_run(weight)
            torch.standin.synchronize()
            storage.resize_(saved.nbytes)
            weight.copy_(saved)
        if self.habit == "swaps":
            saved = weight.clone()
            torch.standin.synchronize()
            weight.copy_(self.average)
            self.let_copies_run(weight)
            weight.copy_(saved)

    def let_copies_run(self, weight):
        """Act as a background thread that gets as far as the first part of a weight."""
        torch.standin.synchronize()
        queueing = self.copies and self.copies._queueing
        storage = weight.untyped_storage()
        while queueing and any(one.untyped_storage() is storage for one, _ in queueing._left):
            queueing._queue_batch()
        torch.standin.synchronize()

    def result(self):
        return [one.tolist() for one in (*self.model.state_dict().values(), self.average)]


def resumed(script, directory, generation):
    training = Training(directory, rank_infos([0], generation=generation)[0], every=2)
    training.recover()
    training.protect(State(Inventory([script.model], script.optimizers, {"": script})))
    return training, training.resume(0)


def train_until_lost(script, directory):
    """Return how often each snapshot made the host wait, and how many tensors it copied late, and in all."""
    (training, _), has_stepped = resumed(script, directory, 1), threading.Event()
    wait, start, waits, late_counts, copied_counts = Copies.wait, Copies.start, [], [], []
    script.copies = training._snapshots.copies

    def held_back(copies, check):
        has_stepped.wait()
        wait(copies, check)

    def starting(copies, tensors, extents, **named):
        if script.habit == "races" and step == UNUSUAL_STEP:
            script.model[3].weight.data.add_(1)  # a kernel of the next step overtakes the copy
        start(copies, tensors, extents, **named)
        late_counts.append(len(copies._checked))
        copied_counts.append(len(extents))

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
    return waits, late_counts, copied_counts


def outcome(habit, directory):
    Keeper(directory, 0)
    waits, late_counts, copied_counts = train_until_lost(Script(habit), directory)
    training, first = resumed(script := Script(habit), directory, 2)
    for step in range(first + 1, STEPS + 1):
        script.step(step)
        training.after(step)
    training.give_up(Obstacle("the test is over"))
    undisturbed = Script(habit)
    for step in range(1, STEPS + 1):
        undisturbed.step(step)
    same = script.result() == undisturbed.result()
    counts = {"waits": waits, "late": late_counts, "copied": copied_counts}
    return {"same": same, "resumed": first, **counts}


def main():
    outcomes = {}
    torch.standin.STANDINGraph = Graph
    torch.standin.is_current_stream_capturing = lambda: Graph.is_capturing
    for habit in sys.argv[1:]:
        os.environ["STANDIN_CANNOT_PIN"] = "1" * (habit == "cannot-pin")
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            for limit in SMALL_LIMITS if habit in ("in-parts", "swaps") else ():
                stack.enter_context(mock.patch.object(*limit))
            outcomes[habit] = outcome(habit, Path(directory))
    print(json.dumps(outcomes), flush=True)


if __name__ == "__main__":
    main()
