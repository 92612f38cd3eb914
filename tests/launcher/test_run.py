"""What ``distroml-run`` adds to torchrun on one host: recovery, a private API, and no leftovers."""

import os
import signal
import sys

import pytest

from distroml.common.host.process_tree import descendants_of
from distroml.errors import Unauthorized
from distroml.runtime.script.worker.processes.descendants import send
from tests.launcher.launches import until

pytestmark = pytest.mark.integration

HAS_A_DAEMON = """
    subprocess.Popen(["sleep", "600"], start_new_session=True)
    say("ready")
    wait_for("end")
"""


def test_a_standby_process_takes_over_with_the_launchers_streams(launch):
    script = """
        say("top")
        sys.stderr.write("a warning\\n")
        if attempt() == 0:
            print("step 1: loss 0.5")
            wait_for("die")
            os.kill(os.getpid(), signal.SIGKILL)
        sys.stdout.buffer.write(b"\\xff\\r")
        print(sys.stdin.isatty(), input(), os.getpid(), *sys.argv[1:], end="")
    """
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", 0) as keys, open(terminal, "rb") as stdin:
        run = launch("--on-restart='--resume di*' script.py", script, stdin=stdin)
        with run.client(token="") as stranger, pytest.raises(Unauthorized):
            stranger.submit({"script": "true"})
        with run.client() as client:
            job_id = client.jobs()["jobs"][0]["job_id"]

            def ready():
                standbys = [one["standby"] for one in client.job(job_id)["workers"]]
                return [one["pid"] for one in standbys if one and one["ready"]]

            (pid,) = until(ready)
            until(lambda: client.job(job_id)["metrics"].get("loss") == 0.5)
        keys.write(b"typed\n")
        (run.folder / "new").write_text("now")
        (run.folder / "new").rename(run.folder / "die")
        run.exits(0)
    assert run.out == f"top\nstep 1: loss 0.5\ntop\n\udcff\rTrue typed {pid} --resume die"
    assert run.err.count("a warning\n") == 2
    assert run.story.count("killed by SIGKILL") == 2, "once as it happens, and once in the summary"


def test_a_killed_launcher_leaves_nothing(launch):
    run = launch("script.py", HAS_A_DAEMON)
    run.prints("ready")
    run.process.kill()
    until(lambda: not run.leftovers())


@pytest.mark.slow
def test_the_next_launcher_removes_what_a_killed_supervisor_has_left(launch):
    run = launch("script.py", HAS_A_DAEMON)
    run.prints("ready")
    both = [run.process.pid, descendants_of(run.process.pid)[0]]
    send(both, signal.SIGSTOP)
    send(both, signal.SIGKILL)
    until(lambda: not run.processes())
    assert run.leftovers()
    launch("script.py", "").exits(0)
    assert not run.leftovers()


@pytest.mark.slow
def test_two_launchers_with_one_master_port_do_not_collide(launch, port):
    line = f"--master-port {port} script.py"
    script = "say('port ' + os.environ['MASTER_PORT']); wait_for('end')"
    runs = [launch(line, script) for _ in range(2)]
    for run in runs:
        run.prints("port")
    assert runs[0].out != runs[1].out
    for run in runs:
        (run.folder / "end").touch()
        run.exits(0)


@pytest.mark.slow
def test_a_script_outlives_a_crash_of_the_node(launch):
    run = launch("script.py", "say('ready'); wait_for('end')")
    run.prints("ready")
    _, node, *_ = descendants_of(run.process.pid)
    os.kill(node, signal.SIGKILL)
    (run.folder / "end").touch()
    run.exits(0)
    assert (run.out, run.leftovers()) == ("ready\n", [])


@pytest.mark.slow
def test_a_script_behind_a_shell_saves_when_a_scheduler_signals_every_process(launch):
    script = """
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        say("ready")
        signal.sigwait([signal.SIGTERM])
        time.sleep(2)
        say("saved")
    """
    run = launch(f"--no-python sh -c '{sys.executable} -u script.py; true'", script)
    run.prints("ready")
    send(run.processes(), signal.SIGTERM)
    run.exits(1)
    assert (run.out, run.leftovers()) == ("ready\nsaved\n", [])


@pytest.mark.slow
def test_a_rank_that_ignores_the_signal_is_killed(launch):
    script = "signal.signal(signal.SIGINT, signal.SIG_IGN); say('ready'); time.sleep(600)"
    run = launch("--shutdown-timeout 1 script.py", script)
    run.prints("ready")
    run.process.send_signal(signal.SIGINT)
    run.exits(1)
    assert "1 s after SIGINT" in run.err
    assert not run.leftovers()


@pytest.mark.slow
def test_a_hang_is_ended_on_request(launch):
    run = launch("--hang-limit 3s script.py", "say('done') if attempt() else time.sleep(600)")
    run.exits(0)
    assert "hangs" in run.err
    assert run.out == "done\n"


@pytest.mark.slow
def test_an_elastic_loop_keeps_its_survivor_and_its_stdout(launch):
    script = """
        import distroml, torch
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        run = distroml.elastic(model, optimizer)
        started_in = attempt()
        for step in run.steps(10):
            if (rank, step, started_in) == (1, 5, 0):
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.zero_grad()
            model(torch.ones(2)).sum().backward()
            optimizer.step()
        say(f"rank {rank} of attempt {started_in}")
    """
    run = launch("--nproc-per-node 2 --no-standby script.py", script)
    run.exits(0)
    assert sorted(run.out.splitlines()) == ["rank 0 of attempt 0", "rank 1 of attempt 1"]
    assert os.listdir(run.folder) == ["script.py"]


def test_a_warning_to_all_processes_lets_the_ranks_save(launch):
    script = """
        signal.signal(signal.SIGUSR1, lambda *_: Path("warned").touch())
        say("ready")
        wait_for("warned")
        wait_for("saved")
    """
    run = launch("--max-restarts 0 script.py", script)
    run.prints("ready")
    for pid in run.processes():
        os.kill(pid, signal.SIGUSR1)
    until(lambda: "received SIGUSR1" in run.err)
    (run.folder / "saved").touch()
    run.exits(0)
    assert run.err.count("--max-restarts 0 turns recovery off") == 1
