"""The same command lines under ``distroml-run`` and under the installed torchrun."""

import json
import os
import re
import signal

import pytest

from tests.launcher.launches import OURS, TORCHRUN

pytestmark = pytest.mark.integration

DESCRIBES_ITSELF = """
    import resource
    seen = dict(
        os.environ,
        argv=sys.argv, flags=str(sys.flags), python=sys.executable, path=sys.path, folder=os.getcwd(),
        unbuffered=sys.stdout.write_through, leads_session=os.getsid(0) == os.getpid(), umask=os.umask(0o22),
        open_files=resource.getrlimit(resource.RLIMIT_NOFILE), cpus=sorted(os.sched_getaffinity(0)),
        blocked=sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        streams=[os.path.basename(os.readlink(f"/proc/self/fd/{n}")) for n in range(3)],
    )
    say(json.dumps(seen).replace(os.getcwd(), "FOLDER"))
"""
RANDOM = ("MASTER_PORT", "TORCHELASTIC_RUN_ID")


def seen_by_ranks(run, random):
    run.exits(0)
    ranks = sorted(map(json.loads, run.out.splitlines()), key=lambda seen: seen["RANK"])
    for seen in ranks:
        assert all(seen.pop(name) for name in (*random, "TORCHELASTIC_ERROR_FILE"))
        seen["PYTHONPATH"] = re.sub(
            "^[^:]*/inside/injected/startup:?", "", seen.get("PYTHONPATH", "")
        )
    return [{k: v for k, v in seen.items() if not k.startswith("DISTROML_")} for seen in ranks]


@pytest.mark.parametrize(
    ("line", "random"),
    [
        (
            "--master_port {port} --role trainer --max-restarts 2 script.py --nnodes '$local_rank' '' \udcff",
            (),
        ),
        pytest.param("--standalone --virtual-local-rank -m script", RANDOM, marks=pytest.mark.slow),
        pytest.param(
            "--standalone --local-addr 127.0.0.2 script.py", RANDOM, marks=pytest.mark.slow
        ),
        pytest.param("--nproc-per-node auto script.py", RANDOM, marks=pytest.mark.slow),
        pytest.param(
            "--nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint localhost:0 --rdzv-id 7 script.py",
            RANDOM[:1],
            marks=pytest.mark.slow,
        ),
    ],
    ids=["static", "standalone", "address", "auto", "c10d"],
)
def test_script_sees_the_same_environment_as_under_torchrun(launch, port, line, random):
    line = line.format(port=port)
    env = {"PET_NPROC_PER_NODE": "2", "CUDA_VISIBLE_DEVICES": "5,3", "RANK": "9", "ODD": "\udcff"}
    theirs = seen_by_ranks(launch(line, DESCRIBES_ITSELF, env=env, by=TORCHRUN), random)
    ours = launch(line, DESCRIBES_ITSELF, env=env)
    assert seen_by_ranks(ours, random) == theirs != []
    # On a busy machine, the launcher also says what it waits for.
    assert len([one for one in ours.err.splitlines() if "the run is queued" not in one]) == 1
    assert set(os.listdir(ours.folder)) - {"__pycache__"} == {"script.py"}
    assert not ours.leftovers()


def test_logs_restarts_and_the_exit_code_are_the_same(launch):
    line = (
        "--nproc-per-node 3 --max-restarts 2 --log-dir logs --tee 0:3,1:1 --redirects 2:2 --local-ranks-filter 0,2 "
        "--duplicate-stdout-filters loss --duplicate-stderr-filters warning script.py"
    )
    script = """
        say(f"rank {rank}, attempt {attempt()}\\nloss 1")
        sys.stderr.write(f"warning of {rank}\\n")
        Path(f"printed-{attempt()}-{rank}").touch()
        for other in range(3):
            wait_for(f"printed-{attempt()}-{other}")
        sys.exit(78) if rank == 0 else time.sleep(600)
    """
    results = []
    for run in [launch(line, script, by=by) for by in (OURS, TORCHRUN)]:
        run.exits(1)
        (root,) = (run.folder / "logs").iterdir()
        files = {str(one.relative_to(root)): one.read_text() for one in root.rglob("*.log")}
        results.append(
            (files, sorted(run.out.splitlines()), re.findall(r"(?m)^\S*warning of.*", run.err))
        )
    assert results[0] == results[1]
    assert results[0][0]["attempt_2/filtered_stdout.log"] == "[default0]:loss 1\n"


@pytest.mark.parametrize("by", [OURS, pytest.param(TORCHRUN, marks=pytest.mark.slow)])
def test_a_signal_is_passed_on_and_each_rank_has_time_to_save(launch, by):
    script = """
        def save(number, frame):
            time.sleep(1.5 * rank)
            say(f"rank {rank} saved on {signal.Signals(number).name}")
            sys.exit(3)
        signal.signal(signal.SIGUSR1, save)
        say("ready")
        time.sleep(600)
    """
    run = launch("--nproc-per-node 2 --signals-to-handle SIGUSR1 script.py", script, by=by)
    run.prints("ready", 2)
    run.process.send_signal(signal.SIGUSR1)
    run.exits(1)
    assert sorted(run.out.splitlines()[2:]) == [f"rank {n} saved on SIGUSR1" for n in (0, 1)]
    assert not run.leftovers()


@pytest.mark.parametrize("by", [OURS, pytest.param(TORCHRUN, marks=pytest.mark.slow)])
def test_an_error_ends_the_run_once_the_other_ranks_have_saved(launch, by, tmp_path):
    script = """
        say("started")
        if rank == 1:
            wait_for("ready")
            raise ValueError("a typo")
        signal.signal(signal.SIGTERM, lambda *_: (time.sleep(2), say("saved"), sys.exit()))
        Path("ready").touch()
        time.sleep(600)
    """
    errors = tmp_path / "error.json"
    run = launch(
        "--nproc-per-node 2 script.py", script, by=by, env={"TORCHELASTIC_ERROR_FILE": str(errors)}
    )
    run.exits(1)
    assert run.out.split() == ["started", "started", "saved"]
    if by == OURS:
        assert re.search("cause: rank 1 on host .* ValueError: a typo", run.story)
        assert json.loads(errors.read_text())["message"]["message"] == "ValueError: a typo"


@pytest.mark.slow
@pytest.mark.parametrize("by", [OURS, TORCHRUN])
def test_a_closed_pipe_ends_the_run(launch, by):
    reading, writing = os.pipe()
    os.close(reading)
    run = launch("script.py", "print('unread')", by=by, stdout=writing)
    os.close(writing)
    run.exits(1)
    assert len(re.findall("^BrokenPipeError", run.err, re.MULTILINE)) == 1
