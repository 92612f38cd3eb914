"""The checkers of a run that shrinks and grows find their violations, and allow a growth no repeated step."""

from __future__ import annotations

import functools
import itertools

import pytest

from chaos.launcher import records
from chaos.launcher.checkers import Run, judge
from chaos.launcher.schedule import Aim, Fault, Kind, Mode, Resizes, Schedule
from chaos.launcher.scripts import regression

LOSS = Fault(kind=Kind.HOST_KILL, step=15, slots=(1,))
unbroken = functools.cache(regression.unbroken)


def join(aim: Aim = Aim.NONE) -> Fault:
    return Fault(kind=Kind.HOST_JOINS, step=15, slots=(2,), aim=aim)


def found(fault, first, *, world=None, changed=lambda share: share, error=0.0):
    """Judge a run of two ranks that meets a fault after step 15, and goes on with the step ``first``."""
    schedule = Schedule(mode=Mode.EPOCHS, resizes=Resizes.DDP, hosts=2, fewest=1, most=3, every=3, faults=(fault,))  # fmt: skip
    outcome, history, clock = unbroken(schedule.steps), [], itertools.count()
    world = world or schedule.worlds[1]

    def add(kind, **fields):
        history.append(kind(at_s=next(clock), **fields))

    def train(pid, world, steps, changed):
        for step, rank in itertools.product(steps, range(world)):
            share = tuple(changed(outcome.samples[step - 1][rank::world]))
            add(records.Stepped, machine=f"m{rank}", pid=pid, rank=rank, world=world, step=step, samples=share)  # fmt: skip

    train(1, 2, range(1, 16), list)
    for _ in range(1 + bool(fault.aim)):
        add(records.Struck, fault=0, machines=("m1",), launchers=2)
    train(2, world, range(first, schedule.steps + 1), changed)
    add(records.Healed, fault=0)
    weights = tuple(weight + error for weight in outcome.weights)
    for rank in range(world):
        add(records.Finished, machine=f"m{rank}", pid=2, rank=rank, world=world, step=schedule.steps, weight=0, weights=weights)  # fmt: skip
    return [violation.checker for violation in judge(Run(schedule, history))]


def test_the_unbroken_run_has_every_sample_once_in_each_epoch_and_shuffles() -> None:
    samples = unbroken(20).samples
    for epoch in (samples[:10], samples[10:]):
        assert sorted(itertools.chain(*epoch)) == list(range(120))
    assert samples[:10] != samples[10:]


@pytest.mark.parametrize(
    ("fault", "earliest"),
    [
        (LOSS, 10),
        (join(), 16),
        (join(Aim.REQUEST), 10),
        (join(Aim.LAST_STEP), 10),
        (join(Aim.NEW_RANK), 16),
        (join(Aim.NEW_HOST), 16),
    ],
)
def test_steps_are_repeated_only_if_ranks_were_hit_before_their_snapshot(fault, earliest) -> None:
    assert found(fault, earliest) == []
    assert found(fault, earliest - 1) == found(fault, 1) == ["moves_keep_work"]


def test_a_skipped_step_and_another_batch_are_found() -> None:
    assert found(LOSS, 17) == ["same_samples"]
    assert found(LOSS, 16, changed=lambda share: share[:6]) == ["same_samples"]
    assert found(join(), 16, changed=lambda share: [share[0], *share[:-1]]) == ["same_samples"]


def test_weights_may_differ_only_by_rounding() -> None:
    assert found(LOSS, 16, error=1e-13) == []
    assert found(LOSS, 16, error=1e-6) == found(LOSS, 16, error=float("nan")) == ["same_weights"]


def test_a_run_that_leaves_a_host_idle_is_found() -> None:
    assert found(join(), 16, world=2) == ["follows_hosts"]
