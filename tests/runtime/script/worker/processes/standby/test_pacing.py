"""A rehearsal uses idle cores freely, delays the ranks by at most 3 %, and is never left standing."""

import math
import subprocess
import sys
import time
from pathlib import Path

import pytest

from distroml.common.host.capacity import Quota
from distroml.common.host.process_tree import state_of
from distroml.runtime.script.worker.processes.standby.pacing import (
    Lap,
    Meter,
    Times,
    balance_after,
    delay_s,
    pause_s,
)
from distroml.runtime.script.worker.processes.standby.stopping import Stopper, held_lock

LAP_S, LAPS = 0.2, 20_000
OWNER = """
import sys
from distroml.runtime.script.worker.processes.standby.stopping import Stopper
stopper = Stopper()
stopper.stop([int(sys.argv[1])])
print(flush=True)
input()
"""


def running_share(delay_share, *, ranks=1, cpus=2.0, cores=1.0):
    """Return the share of the time in which a rehearsal runs that takes ``cores`` and delays the ranks so much."""
    balance_s, laps = 0.0, 0
    for _ in range(LAPS):
        runs = balance_s >= 0
        lap = Lap(LAP_S, runs * cores * LAP_S, delay_share * LAP_S)
        balance_s, laps = balance_after(balance_s, lap, ranks=ranks, cpus=cpus), laps + runs
    return laps / LAPS


def test_a_rehearsal_beside_idle_cores_never_stands_still():
    assert running_share(0.0, ranks=512, cores=8) == 1


@pytest.mark.parametrize("ranks", [1, 8])
@pytest.mark.parametrize("delay_share", [1.0, 30.0, math.inf])
def test_all_rehearsals_of_a_busy_job_share_one_budget(ranks, delay_share):
    assert 0.015 < ranks * running_share(delay_share, ranks=ranks) < 0.025


def test_under_a_quota_of_half_a_core_each_second_costs_two():
    assert 0.015 < running_share(math.inf, cpus=0.5, cores=0.5) < 0.025


def test_a_long_calm_buys_no_long_disturbance():
    balance_s = balance_after(0.0, Lap(3600, 3600, 0), ranks=1, cpus=2)
    assert balance_after(balance_s, Lap(1, 1, 1), ranks=1, cpus=2) < 0


def test_a_pause_lasts_until_the_balance_is_even():
    pause = Lap(pause_s(-0.2, ranks=8), used_s=0, delay_s=math.inf)
    assert balance_after(-0.2, pause, ranks=8, cpus=2) == pytest.approx(0)


def test_only_the_delay_of_threads_that_compute_counts():
    before = dict.fromkeys(map(Path, ("computes", "polls", "calm", "ended")), Times(1, 1))
    after = {"computes": (1.6, 1.4), "polls": (1.001, 1.3), "calm": (2, 1.004), "new": (9, 9)}
    after = {Path(name): Times(*times) for name, times in after.items()}
    assert delay_s(before, after, 1.0) == pytest.approx(0.4, abs=0.005)


def test_a_throttled_group_counts_as_delayed(tmp_path):
    (tmp_path / "cpu.stat").write_text("nr_periods 7\nnr_throttled 1")
    meter = Meter(Quota(tmp_path, 2))
    (tmp_path / "cpu.stat").write_text("nr_periods 9\nnr_throttled 1")
    assert meter.lap([]).delay_s == 0
    (tmp_path / "cpu.stat").write_text("nr_periods 11\nnr_throttled 2")
    assert meter.lap([]).delay_s == math.inf


@pytest.fixture
def cat():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process
        process.kill()


def await_stop(pid):
    deadline_s = time.monotonic() + 30
    while state_of(pid) != "T":
        assert time.monotonic() < deadline_s
        time.sleep(0.001)


def test_a_stopped_process_is_unharmed_once_it_continues(cat):
    stopper = Stopper()
    assert stopper.stop([cat.pid])
    await_stop(cat.pid)
    assert not stopper.stop([cat.pid])
    stopper.resume()
    assert (cat.communicate(b"alive", 30)[0], cat.returncode) == (b"alive", 0)


@pytest.mark.integration
def test_a_stopped_process_dies_with_the_one_that_has_stopped_it(cat):
    command = [sys.executable, "-c", OWNER, str(cat.pid)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        owner.stdout.readline()
        await_stop(cat.pid)
        owner.kill()
    assert cat.wait(30) == -9


@pytest.mark.parametrize(
    ("name", "locks", "is_held"),
    [
        ("cache/kernel.lock", True, True),
        ("cache/kernel.lock", False, False),
        ("private/kernel.lock", True, False),
    ],
)
def test_a_lock_for_which_a_rank_could_wait_is_found(tmp_path, name, locks, is_held):
    (file := tmp_path / name).parent.mkdir()
    shell = f"exec 3>{file}; exec {f'flock --no-fork {file}' if locks else ''} cat"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(["sh", "-c", shell], **pipes) as holder:
        holder.stdin.write(b"\n")
        holder.stdout.readline()
        assert held_lock([holder.pid], tmp_path / "private") == (str(file) if is_held else "")
