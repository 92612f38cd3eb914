"""What ``bench gpus`` counts in a recovery, and what it calculates from that."""

import pytest
from msgspec.structs import replace

from bench.gpus import parts
from bench.gpus.counts import Call, Counts, Fault, Stamp, counts_of
from bench.gpus.users import USERS, restart_s
from tests.hollow.building import python

FAULT_S = 100
COLD = Counts(
    waited_s=0, replaced=2, ended=2, started=2, contexts=2, connections=2, setups=2, first_steps=2
)


def stamp(rank, pid, host, imports_s=1, setup_s=2, first_step_s=3):
    times = {"imports_s": imports_s, "setup_s": setup_s, "first_step_s": first_step_s}
    return Stamp(rank=rank, pid=pid, host=host, step=9, at_s=200, **times)


BEFORE = [stamp(0, 10, "a"), stamp(1, 11, "b")]


def test_a_restart_waits_until_its_first_process_is_created():
    after = [stamp(0, 20, "a", 170, 180, 190), stamp(1, 21, "b", 170, 180, 190)]
    calls = [Call(name, pid, 175) for name in ("context", "connect") for pid in (20, 21, 21)]
    counts = counts_of(FAULT_S, BEFORE, after, calls, {20: 161, 21: 160})
    assert counts == replace(COLD, waited_s=60)


def test_what_a_spare_has_done_before_the_fault_and_what_others_do_is_not_counted():
    after = [BEFORE[0], stamp(1, 21, "spare", 50, 60, 70)]
    calls = [Call("context", 30, 101), Call("connect", 10, 115), Call("connect", 21, 116)]
    counts = counts_of(FAULT_S, BEFORE, after, calls, {10: 0, 21: 40})
    assert counts == Counts(waited_s=15, replaced=1, connections=2)


@pytest.mark.parametrize(("name", "cold_s"), [("trainer", 108), ("ddp", 90), ("torchtitan", 173)])
def test_a_cold_start_costs_every_part_once(name, cold_s):
    assert restart_s(USERS[name], Fault.RANK, {Fault.RANK: COLD}, has_snapshots=False) == cold_s


def test_survivors_only_connect_and_load():
    counted = {Fault.LINK: Counts(waited_s=1, connections=2)}
    lost_s = restart_s(USERS["trainer"], Fault.LINK, counted, has_snapshots=True)
    assert lost_s == pytest.approx(1 + 5 + 12 / 25 + 12 / 4)


@pytest.mark.parametrize(("name", "lost_s"), [("ddp", 25), ("torchtitan", 114)])
def test_a_warm_spare_saves_the_setup_only_if_it_can_rehearse_for_every_host(name, lost_s):
    counted = {Fault.HOST: Counts(waited_s=15, replaced=1, connections=2)}
    assert round(restart_s(USERS[name], Fault.HOST, counted, has_snapshots=True)) == lost_s


@pytest.mark.parametrize(("name", "lost_s"), [("ddp", 750), ("torchtitan", 333)])
def test_a_hang_that_was_given_up_ends_with_the_scripts_timeout(name, lost_s):
    hang = Counts(waited_s=120, is_cut_short=True)
    counted = {Fault.LINK: replace(COLD, waited_s=60), Fault.HANG: hang}
    assert restart_s(USERS[name], Fault.HANG, counted, has_snapshots=False) == lost_s
    waiting, *others = parts.rows_of(USERS[name], Fault.HANG, [{**counted, Fault.HANG: COLD}], [counted])  # fmt: skip
    assert "torchrun waited for more than this" in waiting.note
    assert [row.peer for row in others[:3]] == [None] * 3


@pytest.mark.slow
@pytest.mark.timeout(1800)
async def test_torchrun_starts_every_rank_again_after_each_fault_and_we_start_none(tmp_path):
    python()
    rows, failures = await parts.run(True, tmp_path, print, only=("ddp",))
    assert failures == []
    started = [(row.ours, row.peer) for row in rows if row.quantity.endswith("that start")]
    assert started == [(0, 2), (0, 2), (0, 2), (0, None)]
