"""A continued run takes up a new schedule as if it had had that from its first step."""

import pytest
import torch
from torch.optim import lr_scheduler as of_torch

from distroml.runtime.script.inside.state.edits.schedules import Schedule

pytestmark = pytest.mark.filterwarnings("ignore:Detected call of", "ignore:Seems like")
KINDS = {
    "cosine": lambda optimizer, steps: of_torch.CosineAnnealingLR(optimizer, steps),
    "stairs": lambda optimizer, steps: of_torch.MultiStepLR(optimizer, [5, steps - 5]),
    "cycle": lambda optimizer, steps: of_torch.OneCycleLR(optimizer, 1.0, steps + 1),
    "function": lambda optimizer, steps: of_torch.LambdaLR(
        optimizer, lambda at: max(0, 1 - at / steps)
    ),
    "warm-up": lambda optimizer, steps: of_torch.SequentialLR(
        optimizer,
        [of_torch.LinearLR(optimizer, total_iters=4), of_torch.CosineAnnealingLR(optimizer, steps)],
        [4],
    ),
}


def made(kind, rate, steps):
    return KINDS[kind](torch.optim.SGD([torch.zeros(1)], rate, momentum=0.9), steps)


def stepped(scheduler, count):
    options = []
    for _ in range(count):
        scheduler.step()
        options.append([scheduler.optimizer.param_groups[0][key] for key in ("lr", "momentum")])
    return options


def continued(kind, rate, steps):
    """Return a new scheduler that has loaded the state of one with 20 steps, and its ``Schedule``."""
    old, new = made(kind, 0.1, 20), made(kind, rate, steps)
    stepped(old, 20)
    schedule = Schedule(new)
    new.optimizer.load_state_dict(old.optimizer.state_dict())
    new.load_state_dict(old.state_dict())
    return new, schedule


@pytest.mark.parametrize("kind", KINDS)
def test_the_rates_are_those_of_the_new_schedule_and_the_preview_tells_them(kind):
    scheduler, schedule = continued(kind, 0.03, 40)
    expected = stepped(made(kind, 0.03, 40), 80 if kind != "cycle" else 40)
    assert schedule.renew()
    first, _, last = preview = schedule.preview()
    assert preview == [(step, expected[step - 1][0]) for step, _ in preview]
    assert (first[0], last[0]) == (20, {"stairs": 35, "warm-up": 80}.get(kind, 40))
    assert stepped(scheduler, 20) == expected[20:40]


def test_a_schedule_that_ends_before_the_state_leaves_that_as_it_is():
    scheduler, schedule = continued("cycle", 0.03, 10)
    before = repr((scheduler.state_dict(), scheduler.optimizer.state_dict()))
    assert not schedule.renew()
    assert repr((scheduler.state_dict(), scheduler.optimizer.state_dict())) == before
