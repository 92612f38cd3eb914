"""Slurm's warning reaches a rank once, whichever processes Slurm signals."""

import contextlib
import os
import signal

import pytest

from tests.launcher.launches import until

pytestmark = pytest.mark.integration

IN_A_JOB = {"SLURM_JOB_ID": "41"}
NOTES_WARNINGS = """
    warnings = []
    if rank == 0:
        signal.signal(signal.SIGUSR1, lambda *_: warnings.append("USR1"))
    signal.signal(signal.SIGUSR2, lambda *_: warnings.append("USR2"))
    Path(f"pid{rank}").write_text(str(os.getpid()))
    say("ready")
    while "USR2" not in warnings:
        time.sleep(0.02)
    say(f"rank {rank} of attempt {attempt()}: {' '.join(warnings)}")
"""


def warn(pids, number=signal.SIGUSR1):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def finish(run, warnings=1):
    """Send the second kind of warning to the launcher alone, and return what the ranks have received by then."""
    until(lambda: run.err.count("received SIGUSR1") == warnings)
    run.process.send_signal(signal.SIGUSR2)
    run.exits(0)
    return sorted(line for line in run.out.splitlines() if line != "ready")


@pytest.mark.parametrize("is_to_all", [False, True], ids=["cgroup", "linuxproc"])
def test_only_a_rank_with_a_handler_gets_the_warning_and_only_once(launch, is_to_all):
    run = launch("--nproc-per-node 2 --no-standby script.py", NOTES_WARNINGS, env=IN_A_JOB)
    run.prints("ready", times=2)
    without_handler = int((run.folder / "pid1").read_text())
    warn({*run.processes()} - {without_handler} if is_to_all else [run.process.pid])
    assert finish(run) == ["rank 0 of attempt 0: USR1 USR2", "rank 1 of attempt 0: USR2"]


def test_a_standby_process_that_has_handled_a_warning_does_not_take_over(launch):
    run = launch("script.py", NOTES_WARNINGS, env=IN_A_JOB)
    until(lambda: "a standby process holds" in "".join(run.worker_logs()))
    warn(run.processes())
    warn([int((run.folder / "pid0").read_text())], signal.SIGKILL)
    run.prints("ready", times=2)
    assert finish(run) == ["rank 0 of attempt 1: USR2"]
