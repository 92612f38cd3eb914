"""Which steps ``bench real`` counts after a kill."""

import asyncio
import os
import signal
import time

import pytest

from bench import launchers
from bench.real import parts, timing
from bench.real.timing import VICTIM_RANK, Run
from bench.real.warm_job import time_beyond_steps_s

MINUTE_S, NEW_PID = 60, 2**30


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(launchers, "LOOK_S", 0)
    monkeypatch.setattr(timing, "SETTLE_S", 0)
    return Run(tmp_path / "run")


async def measured(run, measuring, *, killed_after, then):
    """Play a run whose new process completes the steps in ``then``, one in each minute after the kill."""
    victim, now_s = await asyncio.create_subprocess_exec("sleep", "60"), time.monotonic()
    task = asyncio.create_task(measuring)

    async def complete(pid, steps, at_s, apart_s):
        for number, step in enumerate(steps, 1):
            with run.stamps.open("a") as file:
                print([VICTIM_RANK, pid, step, at_s + number * apart_s], file=file)
            for _ in range(3):
                await asyncio.sleep(0)

    await complete(victim.pid, range(1, killed_after + 1), now_s, 0)
    assert await victim.wait() == -signal.SIGKILL
    await complete(NEW_PID, then, now_s, MINUTE_S)
    return await task


@pytest.mark.parametrize(("must_be_new", "minutes"), [(True, 2), (False, 1)])
async def test_a_repeated_step_ends_only_a_cold_start(run, must_be_new, minutes):
    measuring = run.kill_to_step_s(must_be_new=must_be_new)
    assert round(await measured(run, measuring, killed_after=2, then=(2, 3)) / MINUTE_S) == minutes


async def test_goodput_counts_new_steps_from_a_kill_halfway_between_two_saves(run):
    measuring = run.goodput(window_s=0, save_every=4)
    assert await measured(run, measuring, killed_after=6, then=(9,)) == pytest.approx(3)


@pytest.mark.parametrize(
    ("steps", "at_s", "lost_s"), [((8, 9), 21, 5), ((7, 8, 9), 21, 5), ((8, 9), None, 6)]
)
def test_neither_a_repeated_nor_a_later_step_counts_as_time_lost(steps, at_s, lost_s):
    before = [launchers.Stamp(1, 1, 6, 16), launchers.Stamp(1, 1, 7, 20)]
    after = [launchers.Stamp(1, 2, step, 30 + 4 * at) for at, step in enumerate(steps)]
    assert time_beyond_steps_s(before + after, 1, at_s, step_s=4) == lost_s


def test_memory_that_the_previous_run_is_giving_back_hides_none_of_the_next(tmp_path, monkeypatch):
    free_gib = iter((4, 12, 20, 20, 14))
    monkeypatch.setattr(timing, "SETTLE_S", 0)
    monkeypatch.setattr(timing, "meminfo", lambda: {"MemAvailable": next(free_gib) * 2**30})
    (run := Run(tmp_path / "run")).stamps.write_text("[1, 7, 1, 10.0]\n")
    asyncio.run(run.until(lambda _: True))
    assert run.peak_gib == 6


def test_the_time_between_steps_leaves_out_a_recovery(run):
    run.stamps.write_text("[1, 7, 1, 10.0]\n[1, 7, 2, 20.0]\n")
    assert run.between_steps_s() == 0
    run.begins.write_text("[1, 7, 1, 5.0]\n[1, 7, 2, 12.0]\n[1, 8, 3, 90.0]\n")
    assert run.between_steps_s() == 2


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(1800)
async def test_a_killed_rank_of_a_loop_is_replaced_by_its_warm_process(tmp_path):
    rows, failures = await parts.run(True, tmp_path, print, only=("ddp",))
    assert (len(rows), failures) == (2, [])


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", ["ddp-defaults", "fsdp2-defaults", "trainer-defaults"])
async def test_random_kills_with_every_default_leave_the_peers_weights(tmp_path, monkeypatch, part):
    for name in [name for name in os.environ if name.startswith("DISTROML_")]:
        monkeypatch.delenv(name)
    rows, failures = await parts.run(True, tmp_path, print, only=(part,))
    assert (len(rows), failures) == (6, [])


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", ["sft", "classifier"])
async def test_a_fine_tune_has_its_trainers_losses_and_the_same_bits_after_a_kill(tmp_path, part):
    rows, failures = await parts.run(True, tmp_path, print, only=(part,))
    assert (len(rows), failures) == (1, [])
