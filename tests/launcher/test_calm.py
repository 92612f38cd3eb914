"""While a run trains calmly, its own processes rarely wake, and still notice at once what goes wrong.

The limits are counts, at about one and a half times today's. ``python -m bench calm`` tells what they cost.
"""

import os
import re
import signal
import time
from pathlib import Path

import pytest

from distroml.common.host.process_tree import descendants_of, read_proc, threads_of
from tests.launcher.launches import until

pytestmark = pytest.mark.integration

MAX_WAKEUPS_PER_S, MAX_READS_PER_S = 90, 75
"""The limits for the launcher, the node and two workers together. Outside of calm, both are exceeded."""
WINDOW_S = 4.0
SCRIPT = """
    from distroml.runtime.script.inside.injected import line
    to_worker = line.Line(os.environ[line.DIRECTORY])
    Path(f"pid {rank} {attempt()}").write_text(str(os.getpid()))
    say(f"start {attempt()}")
    while not os.path.exists("end"):
        to_worker.tell("Stepped", time.monotonic(), None, os.getpid())  # as an optimizer's hook does
        time.sleep(0.02)
"""


def counts(pids):
    """Return how often these processes have gone to sleep, and how many reads they have made."""
    statuses = b"".join(read_proc(thread / "status") for pid in pids for thread in threads_of(pid))
    inputs = b"".join(read_proc(f"/proc/{pid}/io") for pid in pids)
    return [
        sum(map(int, re.findall(pattern, text)))
        for pattern, text in ((rb"\nvoluntary_ctxt_switches:\s+(\d+)", statuses), (rb"syscr: (\d+)", inputs))
    ]  # fmt: skip


def await_calm(run, attempt):
    """Wait until a window is within the limits, and return the pids of the ranks."""
    run.prints(f"start {attempt}", 2)
    ranks = [int((run.folder / f"pid {rank} {attempt}").read_text()) for rank in range(2)]
    windows = []

    def is_calm():
        own = [run.process.pid, *descendants_of(run.process.pid, ranks)]
        before, began_s = counts(own), time.monotonic()
        time.sleep(WINDOW_S)  # what is counted comes from timers
        lasted_s = time.monotonic() - began_s
        windows.append([(now - then) / lasted_s for now, then in zip(counts(own), before, strict=True)])  # fmt: skip
        print("wakeups and reads per second:", windows[-1])
        return windows[-1][0] <= MAX_WAKEUPS_PER_S and windows[-1][1] <= MAX_READS_PER_S

    until(is_calm)
    return ranks


def test_a_calm_run_rarely_wakes_and_still_recovers_from_a_stop_and_a_kill(launch):
    run = launch("--nproc-per-node 2 --max-restarts 2 --hang-limit 1h script.py", SCRIPT)
    for attempt, number in enumerate((signal.SIGSTOP, signal.SIGKILL)):
        ranks = await_calm(run, attempt)
        step = run.job()["step"]
        until(lambda step=step: run.job()["step"] > step)
        os.kill(ranks[1], number)
    run.prints("start 2", 2)
    assert run.job()["incidents"] == 2
    for rank in range(2):  # each was a standby process
        pid = (run.folder / f"pid {rank} 2").read_text()
        until(lambda pid=pid: Path(f"/proc/{pid}/autogroup").read_text().endswith(" nice 0\n"))
    (run.folder / "end").touch()
    run.exits(0)
