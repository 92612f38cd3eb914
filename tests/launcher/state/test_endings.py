"""However a run with ``--state-dir`` ends, the same command continues it to the bits of torchrun."""

import contextlib
import os
import secrets
import signal

import pytest

from distroml.cli.report.record import finding
from tests.launcher.launches import until
from tests.launcher.state.conftest import UPDATES, updates_in
from tests.runtime.storage.stores.conftest import aws, s3_server  # noqa: F401
from tests.runtime.storage.stores.object_server import BUCKET

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
ONCE_EACH = list(range(1, UPDATES + 1))


def signal_all(run, number):
    """Signal every process of a run, as Slurm and systemd do."""
    for pid in run.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@pytest.mark.integration("marked")
@pytest.mark.parametrize("loop", ["marked", "steps"])
def test_a_signal_repeats_no_step_and_a_finished_run_stays_finished(chain, expected, loop):
    run = chain.start(loop, PAUSE=0.2)
    run.prints("update 11.")
    run.process.send_signal(signal.SIGINT if loop == "steps" else signal.SIGTERM)
    run.exits(1)
    assert f"the same command continues from step {chain.updates[-1]}" in run.err
    last = chain.finish(expected, loop)
    assert f"comes from {chain.state}" in last.err
    assert chain.updates == ONCE_EACH

    again = chain.start(loop)
    again.exits(0)
    assert not again.out
    assert "has finished" in again.err
    assert "To start afresh" in again.err
    assert not again.leftovers()


def test_a_signal_to_all_processes_waits_for_the_step(chain, expected):
    run = chain.start(PAUSE=0.2, WORKERS=1)
    run.prints("update 11.")
    signal_all(run, signal.SIGTERM)
    run.exits(1)
    chain.finish(expected, WORKERS=1)
    assert chain.updates == ONCE_EACH


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1], ids=["TERM", "USR1"])
def test_the_scripts_handler_runs_but_its_decision_to_stop_is_not_kept(chain, expected, number):
    run = chain.start(PAUSE=0.2, HANDLER=1, DISTROML_SNAPSHOT_EVERY=1)
    run.prints("update 11.")
    signal_all(run, number)
    run.exits(int(number == signal.SIGTERM))
    assert "stopping" in run.out
    chain.finish(expected, HANDLER=1)


def test_after_an_exception_the_last_snapshot_is_kept(chain, expected):
    chain.start(FAIL=18).exits(1)
    assert updates_in(chain.finish(expected).out)[0] == 16


def test_a_hang_keeps_the_last_snapshot_and_does_not_hold_up_the_signal(chain, expected):
    run = chain.start(options="--nproc-per-node 2 --shutdown-timeout 8", HANG=18)
    run.prints("update 17.")
    run.process.terminate()
    run.exits(1)
    assert "killing what still runs" not in run.err
    assert updates_in(chain.finish(expected).out)[0] == 16


def test_a_kill_of_everything_loses_only_the_steps_since_the_interval(chain, expected):
    run = chain.start(options="--nproc-per-node 2 --state-every 1s", PAUSE=0.2)
    until(lambda: "fits into the grace period" in run.err)
    run.prints("update 25.")
    signal_all(run, signal.SIGKILL)
    run.exits(-signal.SIGKILL)
    assert updates_in(chain.finish(expected).out)[0] > 2
    assert len(list((chain.state / "states").iterdir())) == 2


def test_the_state_is_written_ahead_of_a_known_deadline(chain, expected, tmp_path):
    run = chain.start(PAUSE=0.2, HANG=12, DISTROML_DEADLINE_FILE=tmp_path / "deadline")
    run.prints("update 3.")
    (tmp_path / "deadline").write_text("0\n")
    until(lambda: "the state of step" in run.err, 20)
    signal_all(run, signal.SIGKILL)
    assert "comes from" in chain.finish(expected).err


def test_a_bucket_serves_like_a_folder(chain, s3_server, aws):  # noqa: F811
    chain.place = f"s3://{BUCKET}/{secrets.token_hex(8)}?endpoint={s3_server}"
    chain.start(options="--nproc-per-node 1", FAIL=18).exits(1)
    run = chain.start(options="--nproc-per-node 1")
    run.exits(0)
    assert updates_in(run.out)[0] == 16
    story = finding.story_at(chain.place, {}, pytest.fail)
    assert [(run.state.from_step, run.job["status"]) for run in story] == [
        (None, "FAILED"),
        (15, "COMPLETED"),
    ]
    again = chain.start(options="--nproc-per-node 1")
    again.exits(0)
    assert "has finished" in again.err
