"""How ``bench real`` turns the stamps of a run with every default into the time that a kill costs."""

import os

import pytest

from bench.launchers import Stamp
from bench.parts import Bench
from bench.processes import Broken
from bench.real import defaults, losses
from bench.real.defaults import Side, rows_of
from bench.real.losses import Loss, Saving
from bench.real.recoveries import DDP, TRAINER
from bench.real.scale import QUICK


def steps(count, pauses_s, slower_s=None):
    """Return a run whose steps take 2 s. Both mappings add seconds to a step, before its start or after it."""
    begins, ends, now_s = [], [], 0.0
    for step in range(1, count + 1):
        now_s += pauses_s.get(step, 0)
        begins.append(Stamp(1, 7, step, now_s))
        now_s += 2 + (slower_s or {}).get(step, 0)
        ends.append(Stamp(1, 7, step, now_s))
    return losses.steps_of(begins, ends)


FIRST_SNAPSHOTS = {2: 4, 3: 3, 4: 0.75, 5: 0.25}


def test_the_first_snapshots_only_begin_the_first_interval():
    run = steps(30, FIRST_SNAPSHOTS | {14: 0.75, 15: 0.25, 24: 0.75, 25: 0.25, 30: 0.75})
    saves = losses.snapshots_in(run)
    assert [save.step for save in saves] == [3, 13, 23]
    assert losses.saving_of(run, saves) == Saving(cost_s=1, interval_s=21, lag_s=0.75)


def test_a_snapshot_costs_its_pauses_even_if_its_steps_happen_to_be_quick():
    run = steps(20, FIRST_SNAPSHOTS | {14: 0.75, 15: 0.25}, {14: -0.5, 15: -1})
    assert losses.saving_of(run, losses.snapshots_in(run)).cost_s == 1


def test_a_save_in_the_background_costs_the_steps_that_it_slows():
    run = steps(20, {7: 5, 13: 1, 19: 1}, {13: 1, 14: 1})
    saves = losses.checkpoints_in(run, {6: 18, 12: 34, 18: 1000})
    assert [(save.step, save.last_slowed) for save in saves] == [(6, 7), (12, 14)]
    assert losses.saving_of(run, saves) == Saving(cost_s=3, interval_s=15, lag_s=5)


@pytest.mark.parametrize(("resumed", "loss"), [(7, Loss(7, 12)), (10, Loss(1, 12))])
def test_a_kill_costs_all_by_which_the_run_has_fallen_behind(resumed, loss):
    later = [Stamp(1, 8, resumed + 1, 32), Stamp(1, 8, resumed + 2, 37)]
    stamps = [Stamp(1, 7, 9, 18), Stamp(1, 7, 10, 20), *later]
    assert losses.loss_of(stamps, pid=7, killed_s=21, step_s=2) == loss
    assert loss.total_s == 37 - 2 * (resumed + 2)


def side(step_s, saving, *lost, weights=("a", "b")):
    return Side(step_s, saving, list(lost), 1.0, 30, list(weights))


PEER = side(2, Saving(cost_s=3, interval_s=15, lag_s=5), Loss(6, 14), Loss(6, 16))


def test_the_peer_saves_at_the_interval_that_slows_it_as_much():
    ours = side(2, Saving(cost_s=1, interval_s=50, lag_s=1), Loss(1, 9), Loss(3, 11))
    lost, recovery, repeated, happened, *_ = rows_of(DDP, ours, PEER)
    assert (recovery.ours, recovery.peer) == (10, 15)
    assert (repeated.ours, repeated.peer) == (50 / 2 + 1, 150 / 2 + 5)
    assert (lost.ours, lost.peer, lost.aim_met) == (36, 95, True)
    assert happened.ours == 12


@pytest.mark.parametrize(("step_s", "interval_s"), [(2.2, 30), (1.8, 200)])
def test_trainers_peer_may_be_as_slow_as_recovery_in_place_or_as_snapshots(step_s, interval_s):
    lost, *_ = rows_of(TRAINER, side(step_s, None, Loss(3, 10)), PEER)
    assert (lost.ours, lost.peer) == (13, pytest.approx(15 + interval_s / 2 + 5))
    assert lost.aim_met is False


async def test_other_weights_than_the_peers_fail_the_part(tmp_path, monkeypatch):
    async def ours(*_):
        return side(2, None, Loss(3, 10), weights=("a", "c"))

    async def peer(*_):
        return PEER

    for name in [name for name in os.environ if name.startswith("DISTROML_")]:
        monkeypatch.delenv(name)
    for name, stub in {"_ours": ours, "_peer": peer, "model_of": lambda *_: None}.items():
        monkeypatch.setattr(defaults, name, stub)
    bench = Bench(scale=QUICK, directory=tmp_path, say=print)
    with pytest.raises(Broken, match="weights after step 30 differ"):
        await defaults.random_kills(TRAINER, bench)
    monkeypatch.setenv("DISTROML_SNAPSHOT_EVERY", "1")
    with pytest.raises(Broken, match="unset DISTROML_SNAPSHOT_EVERY"):
        await defaults.random_kills(TRAINER, bench)
