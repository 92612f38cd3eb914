"""What of a scheduler is put back when a part of a step begins again."""

import torch
from torch.optim.lr_scheduler import LambdaLR

from distroml.runtime.training.step.undo.step_start import SchedulerSnapshot


class Counting(LambdaLR):
    def __init__(self):
        self.counts, self.total = {"steps": 0}, torch.zeros(())
        super().__init__(torch.optim.SGD([torch.zeros(1)]), lambda step: 0.5**step)
        self.optimizer.step()

    def step(self):
        self.counts["steps"] += 1
        self.total += 1
        super().step()


def test_a_step_is_undone_in_dicts_and_tensors_too():
    snapshot = SchedulerSnapshot(scheduler := Counting())
    for _ in range(2):
        scheduler.step()
        snapshot.restore()
    assert (scheduler.last_epoch, scheduler.counts, scheduler.total) == (0, {"steps": 1}, 1)


def test_entries_for_an_added_group_stay_as_the_group_does():
    snapshot = SchedulerSnapshot(scheduler := Counting())
    scheduler.base_lrs.append(0.1)
    snapshot.restore()
    assert len(scheduler.base_lrs) == 2
