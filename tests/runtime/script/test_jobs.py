"""Scripts on real nodes: what they find, how they come back, and how each kind of bad input ends."""

import asyncio
import json
import os
import signal
import textwrap
from pathlib import Path

import pytest
import pytest_asyncio

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES, until_status
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

WAITS_AT_FIRST = """
    import os, subprocess, sys, time
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        child = subprocess.Popen(["sleep", "170"], start_new_session=True)
        print("child", child.pid)
        time.sleep(170)
    print("again as", os.getpid())
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    options = warm(nodes=3, slots=2, arguments=["--hang-floor-ms", "2000", *SLOW_NODES])
    async with LocalCluster(tmp_path_factory.mktemp("cluster"), **options) as cluster:
        yield cluster


class Script:
    """One job."""

    def __init__(self, cluster, client, code):
        self.cluster, self.client, self.code, self.id = cluster, client, code, ""

    async def submit(self, source, workers=1, script="python train.py", **fields):
        (self.code / "train.py").write_text(textwrap.dedent(source))
        code = await self.client.upload_code(self.code)
        spec = {"script": script, "code": code, "resources": {"workers": workers}, **fields}
        self.id = (await self.client.submit(spec))["job_id"]

    async def ended(self, status):
        ends = ("COMPLETED", "FAILED", "CANCELLED")
        job = await until_status(self.cluster, self.client, self.id, *ends, timeout_s=150)
        assert job["status"] == status, (job["reason"], await self.lines(""))
        return job

    async def workers(self, condition, timeout_s=120):
        job = await self.cluster.until(
            lambda: self.client.job(self.id),
            lambda job: job["workers"] and all(map(condition, job["workers"])),
            "all workers to get there",
            timeout_s=timeout_s,
        )
        return job["workers"]

    async def lines(self, beginning, count=0):
        """What follows ``beginning`` in the lines that have it, once they are so many."""

        async def ask():
            lines = [one["line"] for one in (await self.client.logs(self.id))["lines"]]
            return [line.removeprefix(beginning) for line in lines if line.startswith(beginning)]

        what = f"{count} lines with {beginning!r}"
        return await self.cluster.until(ask, lambda found: len(found) >= count, what, timeout_s=60)

    async def incidents(self):
        return (await self.client.incidents(self.id))["incidents"]


@pytest_asyncio.fixture(loop_scope="module")
async def job(cluster, tmp_path):
    async with AsyncClient(cluster.urls) as client:
        await cluster.until(
            client.workers,
            lambda answer: all(is_gone(one["worker_pid"]) for one in answer["workers"]),
            "the workers of earlier tests to free their slots",
            timeout_s=60,
        )
        script = Script(cluster, client, tmp_path)
        yield script
        if script.id and (await client.job(script.id))["finished_at"] is None:
            await client.cancel(script.id)


def stands_by(worker):
    return worker["standby"] and worker["standby"]["ready"]


def is_gone(pid):
    try:
        return not Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return True


@pytest.mark.integration
async def test_ranks_find_what_torchrun_would_tell_them(job):
    source = """
        import json, os
        told = ("RANK", "WORLD", "MASTER", "TORCHELASTIC", "TF_", "JAX_", "OWN")
        print("told", json.dumps({k: v for k, v in os.environ.items() if any(t in k for t in told)}))
    """
    await job.submit(source, 4, "torchrun --nnodes 2 --nproc-per-node 2 train.py", env={"OWN": 3})
    ended = await job.ended("COMPLETED")
    told = sorted(map(json.loads, await job.lines("told ", 4)), key=lambda one: one["RANK"])
    places = [one["RANK"] + one["GROUP_RANK"] + one["LOCAL_RANK"] for one in told]
    assert places == ["000", "101", "210", "311"]
    same = ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_WORLD_SIZE", "TORCHELASTIC_RUN_ID", "OWN")
    assert {tuple(one[name] for name in same) for one in told} == {("4", "2", "2", job.id, "3")}
    assert len({(one["MASTER_PORT"], one["JAX_COORDINATOR_ADDRESS"]) for one in told}) == 1
    assert [json.loads(one["TF_CONFIG"])["task"]["index"] for one in told] == [0, 1, 2, 3]
    assert "never called init_process_group" in ended["reason"]


async def test_what_a_finished_script_has_left_running_is_killed_and_the_log_says_so(job):
    source = """
        import subprocess
        print("child", subprocess.Popen(["sleep", "170"], start_new_session=True).pid)
    """
    await job.submit(source)
    await job.ended("COMPLETED")
    await job.lines("distroml: the processes that the script has left running are killed", 1)
    assert is_gone(*await job.lines("child ", 1))


@pytest.mark.parametrize(("number", "kind"), [(signal.SIGKILL, "exit"), (signal.SIGSTOP, "hang")])
async def test_the_standby_processes_take_over(job, number, kind):
    await job.submit(WAITS_AT_FIRST, 2)
    workers = await job.workers(stands_by)
    assert all(one["standby"]["memory_bytes"] > 0 for one in workers)
    os.kill(workers[1]["pid"], number)
    await job.ended("COMPLETED")
    assert set(await job.lines("again as ", 2)) == {str(one["standby"]["pid"]) for one in workers}
    (incident,) = await job.incidents()
    assert (incident["cause"]["kind"], incident["cause"]["rank"]) == (kind, 1)
    assert all(map(is_gone, await job.lines("child ", 2)))


async def test_what_a_killed_worker_leaves_is_ended_and_the_start_is_said_to_be_cold(job):
    await job.submit(WAITS_AT_FIRST, 2, standby=False)
    children = await job.lines("child ", 2)
    workers = await job.workers(lambda worker: worker["pid"])
    os.kill(workers[0]["worker_pid"], signal.SIGKILL)
    await job.ended("COMPLETED")
    assert await job.lines("distroml: cold start: ", 2) == ["standby is off"] * 2
    assert all(map(is_gone, children))


async def test_a_cancelled_job_leaves_no_process(job):
    await job.submit(WAITS_AT_FIRST)
    (worker,) = await job.workers(stands_by)
    pids = [worker["pid"], worker["standby"]["pid"], *await job.lines("child ", 1)]
    await job.client.cancel(job.id)

    async def left():
        return [pid for pid in pids if not is_gone(pid)]

    await job.cluster.until(left, lambda pids: not pids, "its processes to end")


@pytest.mark.parametrize(
    "command",
    [
        "python train.py",
        "sh -c 'python train.py; echo no'",
        """python -c 'import os; os.system("python train.py")'""",
    ],
)
async def test_a_script_that_is_stopped_gets_sigterm_and_time(job, command):
    source = """
        import signal, sys, time
        signal.signal(signal.SIGTERM, lambda *_: (time.sleep(0.5), print("saved"), sys.exit()))
        print("waits")
        time.sleep(170)
    """
    await job.submit(source, script=command)
    await job.lines("waits", 1)
    await job.client.stop(job.id)
    await job.ended("CANCELLED")
    assert await job.lines("saved", 1) == [""]


async def test_a_script_leaves_a_drained_node_with_what_it_saved(job):
    source = """
        import pathlib, signal, sys, time
        state = pathlib.Path("state.bin")
        if "--resume" in sys.argv:
            sys.exit(print("found", state.read_text()))
        signal.signal(signal.SIGTERM, lambda *_: (state.write_text("it"), sys.exit()))
        print("waits")
        time.sleep(170)
    """
    await job.submit(source, on_restart="--resume")
    await job.lines("waits", 1)
    (worker,) = await job.workers(lambda worker: worker["pid"])
    await job.client.drain(worker["node"])
    try:
        await job.ended("COMPLETED")
    finally:
        await job.client.drain(worker["node"], undo=True)
    assert await job.lines("found ", 1) == ["it"]


async def test_on_restart_passes_over_a_checkpoint_that_came_with_the_code(job):
    (job.code / "out" / "step-900").mkdir(parents=True)
    (job.code / "out" / "step-900" / "state.json").write_text("{}")
    source = """
        import os, sys, time
        print("given", *sys.argv[1:])
        if not sys.argv[1:]:
            os.mkdir("out/step-3")
            with open("out/step-3/state.json", "w") as file:
                file.write("{}")
            time.sleep(170)
    """
    await job.submit(source, on_restart="./out/step-*/", standby=False)
    await job.cluster.until(
        lambda: job.client.files(job.id), lambda answer: answer["files"], "the save to be kept"
    )
    (worker,) = await job.workers(lambda worker: worker["pid"])
    os.kill(worker["pid"], signal.SIGKILL)
    await job.ended("COMPLETED")
    assert await job.lines("given ", 1) == ["./out/step-3/"]


async def test_on_restart_is_given_up_if_the_script_finds_no_save(job):
    source = """
        import os, pathlib, signal, sys
        pathlib.Path("vocabulary.json").write_text("{}")
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), signal.SIGKILL)
        print("given", sys.argv[1:])
        if sys.argv[1:]:
            open("ckpt.pkl")
    """
    await job.submit(source, on_restart="--resume", standby=False)
    await job.ended("COMPLETED")
    assert await job.lines("given ", 2) == ["['--resume']", "[]"]


@pytest.mark.integration
async def test_a_declared_save_comes_back_and_what_followed_can_be_fetched(job, tmp_path):
    source = """
        import distroml, os, pathlib, signal
        state = pathlib.Path("state")
        if state.exists():
            raise SystemExit(print("found", state.read_text()))
        state.write_text("declared")
        distroml.saved()
        state.write_text("later")
        os.kill(os.getpid(), signal.SIGKILL)
    """
    await job.submit(source, standby=False)
    await job.ended("COMPLETED")
    assert await job.lines("found ", 1) == ["declared"]
    listed = await job.client.files(job.id)
    assert [one["path"] for one in listed["files"]] == ["state"]
    (taken_back,) = listed["set_aside"]
    await job.client.download_file(job.id, taken_back["path"], tmp_path / "fetched")
    assert (tmp_path / "fetched").read_text() == "later"


async def test_a_last_save_outlasts_an_error_that_comes_again(job):
    source = """
        import pathlib
        if not (model := pathlib.Path("epoch_1/model")).exists():
            print("trains")
            model.parent.mkdir()
            model.write_text("weights")
        raise PermissionError("the upload is refused")
    """
    await job.submit(source, standby=False)
    await job.ended("FAILED")
    assert await job.lines("trains", 1) == [""]
    assert [one["path"] for one in (await job.client.files(job.id))["files"]] == ["epoch_1/model"]


async def test_output_beside_the_working_directory_stays_and_the_log_says_where(job):
    await job.submit("open('../weights.bin', 'w').write('trained')")
    await job.ended("COMPLETED")
    (told,) = await job.lines("distroml: ../weights.bin: ", 1)
    run = Path(told.partition(" stays in ")[2].split()[0])
    # A run that ends later is swept by the same loop: once it is gone, this one has been passed over.
    await job.submit(
        "import os; print('in', os.getcwd())", workers=6, env={"DISTROML_SAME_PATH": "0"}
    )
    await job.ended("COMPLETED")
    (later,) = {Path(one).parent for one in await job.lines("in ", 6) if str(run.parent) in one}
    await job.cluster.until(
        lambda: asyncio.to_thread(later.exists), lambda exists: not exists, "a sweep", timeout_s=60
    )
    assert (run / "weights.bin").read_text() == "trained"


async def test_steps_are_seen_and_a_script_that_makes_no_more_is_replaced(job):
    source = """
        import os, time, torch, distroml
        weight = torch.nn.Parameter(torch.ones(1))
        optimizer = torch.optim.SGD([weight], lr=0.25)
        first = torch.load("step.pt") if os.path.exists("step.pt") else 0
        for step in range(first + 1, 9):
            weight.sum().backward()
            optimizer.step()
            distroml.log(twice=2 * step)
            print(f"step {step}: loss {1 / step:.2f}")
            if step == 4:
                torch.save(step, "step.pt")
            if step == 6 and not first:
                time.sleep(170)
    """
    await job.submit(source)
    assert (await job.ended("COMPLETED"))["step"] == 8
    assert [one["cause"]["kind"] for one in await job.incidents()] == ["hang"]
    assert await job.lines("distroml: resumed from step ", 1) == ["4"]

    async def points():
        answer = await job.client.metrics(job.id, name="twice")
        return [(one["steps"], one["values"]) for one in answer["series"]]

    wanted = [([*range(1, 9)], [*range(2, 17, 2)])]
    await job.cluster.until(points, lambda found: found == wanted, "a value for each step")


async def test_a_rank_that_is_done_does_not_run_again_after_its_agent_has_crashed(job, tmp_path):
    source = """
        import os, time
        print("ran", os.environ["RANK"])
        while os.environ["RANK"] == "0" and not os.path.exists(os.environ["GO"]):
            time.sleep(0.05)
    """
    await job.submit(source, resources={"workers": 2, "nodes": 2}, env={"GO": str(tmp_path / "go")})
    workers = await job.workers(lambda one: one["rank"] == 0 or one["phase"] == "FINISHED")
    await job.lines("ran ", 2)
    await until_status(job.cluster, job.client, job.id, "RUNNING")
    node = job.cluster.nodes[workers[1]["node"]]
    node.kill()
    node.start()
    await job.cluster.wait_ready(node.name)
    (tmp_path / "go").touch()
    await job.ended("COMPLETED")
    assert await job.incidents() == []


RECORDS = """
    import json, os, sys
    told = {"message": "ValueError: recorded", "extraInfo": {"py_callstack": "Traceback ..."}}
    with open(os.environ["TORCHELASTIC_ERROR_FILE"], "w") as file:
        json.dump({"message": told}, file)
    sys.exit(3)
"""
BAD = {
    "no file": ("", "python trian.py", "no file 'trian.py'", 3),
    "no command": ("", "trainer --now", "no command 'trainer'", 3),
    "no such python": ("", "python3.99 train.py", "Install that Python", 3),
    "no package": ("import not_there", "train.py", "--environment", 3),
    "syntax": ("type Pair = = 1", "python train.py", "is Python 3.", 3),
    "error file": (RECORDS, "python train.py", "ValueError: recorded", 3),
    "usage": ("import sys; sys.exit('give --data')", "python train.py", "give --data", 3),
    "says so": ("print('wrong Python'); exit(78)", "python train.py", "wrong Python", 1),
}
"""Last, how often it starts: what one of the three nodes might have is tried on each."""


@pytest.mark.integration("no file")
@pytest.mark.parametrize("name", BAD)
async def test_bad_input_ends_with_a_sentence(job, name):
    source, command, said, starts = BAD[name]
    await job.submit(source, script=command, max_restarts=2)
    assert said in (await job.ended("FAILED"))["reason"]
    assert len(await job.incidents()) == starts


async def test_a_rank_that_exits_while_the_others_wait_for_it_is_named(job):
    source = """
        import os
        if os.environ["RANK"] == "0":
            import torch
            torch.distributed.init_process_group("gloo")
    """
    await job.submit(source, 2, max_restarts=0, standby=False)
    assert "rank 1 exited with code 0 while other ranks" in (await job.ended("FAILED"))["reason"]


async def test_compression_is_not_ignored_without_elastic(job):
    await job.submit("print('trained')", compression="bf16")
    await job.ended("COMPLETED")
    await job.lines("distroml: compression has no effect", 1)


async def test_zero_is_refused_for_a_script_with_its_own_process_group(job):
    source = "import torch; torch.distributed.init_process_group('gloo')"
    await job.submit(source, distributed={"strategy": "zero"}, standby=False)
    assert "without distroml.elastic" in (await job.ended("FAILED"))["reason"]
