"""The terminal says once that standby processes are warm, or why they are not, and a stopped one is not left behind."""

import os
import signal

import pytest

from distroml.common.host.process_tree import descendants_of, stat_of, state_of
from tests.launcher.launches import until
from tests.runtime.script.worker.processes.scenes import python_without_ptrace

pytestmark = pytest.mark.integration

REHEARSES = """
    import distroml
    from distroml.model.layout.obstacles import Obstacle
    from distroml.runtime.script.inside import rehearsal

    if rehearsal.is_rehearsing():
        {}
    rehearsal.offer(b"")
    for step in range(1, 10**6):
        distroml.log(loss=1.0, step=step)
        {}
        if os.path.exists("end"):
            break
"""


@pytest.mark.parametrize(
    ("rehearsal", "told"),
    [
        ("rehearsal.await_release()", "standby processes are warm, and hold"),
        pytest.param(
            "rehearsal.refuse(Obstacle('it sings'))",
            "no standby process rehearses: it sings",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_the_outcome_of_the_rehearsals_is_told_once_for_all_ranks(launch, rehearsal, told):
    script = REHEARSES.format(rehearsal, "time.sleep(0.1)")
    run = launch("--nproc-per-node 2 script.py", script, env={"DISTROML_REHEARSE_AFTER": "0"})
    until(lambda: told in run.story)
    (run.folder / "end").touch()
    run.exits(0)
    assert run.story.count("standby process") == 1, run.err


@pytest.mark.slow
def test_a_rehearsal_that_takes_a_ranks_core_is_stopped_and_dies_with_its_worker(launch):
    crowds = "os.sched_setaffinity(0, [min(os.sched_getaffinity(0))]); sum(range(10**{}))"
    script = REHEARSES.format(crowds.format(12), crowds.format(7))
    run = launch("script.py", script, env={"DISTROML_REHEARSE_AFTER": "1"})
    until(lambda: any((w.get("standby") or {}).get("rehearsal_pid") for w in run.job()["workers"]))
    (worker,) = run.job()["workers"]
    pid = worker["standby"]["rehearsal_pid"]
    until(lambda: "T" in map(state_of, [pid, *descendants_of(pid)]))  # a traced one shows "t"
    os.kill(stat_of(pid).parent, signal.SIGKILL)
    until(lambda: state_of(pid) in ("", "Z"))


def test_without_a_guard_only_the_ranks_run_the_script_and_the_terminal_says_so(launch, tmp_path):
    script = "    open('starts', 'a').write('x')" + REHEARSES.format("pass", "time.sleep(0.1)")
    run = launch(
        "--nproc-per-node 2 script.py",
        script,
        python=python_without_ptrace(tmp_path),
        env={"DISTROML_REHEARSE_AFTER": "0"},
    )
    until(lambda: "no standby process rehearses: nothing could keep it" in run.story)
    until(lambda: "run none of your code" in run.story)
    (run.folder / "end").touch()
    run.exits(0)
    assert run.story.count("this host does not allow ptrace") == 2, run.err
    assert (run.folder / "starts").read_text() == "xx"
