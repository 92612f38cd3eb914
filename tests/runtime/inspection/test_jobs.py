"""Stacks and commands on real nodes. The ranks are on two learners, which reach each other only through the voter."""

import asyncio
import io
import json
import os
import random
import signal
import sys

import pytest
import pytest_asyncio

from distroml.errors import Conflict, InvalidRequest, NotFound
from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES, endless_spec, until_step
from tests.runtime.script.test_jobs import Script, is_gone
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SECRET = "planted-secret-value"
TALKS = """
    import os, threading, time
    def odd():
        time.sleep(170)
    def talk():
        while True:
            print("ready", os.getpid(), os.getcwd())
            time.sleep(0.5)
    threading.Thread(target=talk, name=os.environ["KEY"]).start()
    odd() if os.environ["RANK"] == "1" else time.sleep(170)
"""
HANGS = """
    import ctypes, os, time
    def keep_the_gil():
        ctypes.PyDLL(None).sleep(170)
    print("ready")
    keep_the_gil() if os.environ["RANK"] == "2" else time.sleep(170)
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory):
    options = warm(
        nodes=1,
        learners=2,
        slots=[0, 2, 2],
        arguments=["--hang-floor-ms", "1500", "--hang-ceiling-ms", "6000", *SLOW_NODES],
        environ={"DISTROML_SECRET_KEY": SECRET},
    )
    async with LocalCluster(tmp_path_factory.mktemp("cluster"), auth=True, **options) as cluster:
        yield cluster


class Job(Script):
    async def talks(self, workers):
        await self.submit(TALKS, workers, secrets=["KEY"], env={"OWN": "1"}, standby=False)
        await self.cluster.until(
            lambda: self.client.logs(self.id),
            lambda logs: len({one["rank"] for one in logs["lines"]}) == workers,
            "all ranks to talk",
            timeout_s=60,
        )
        return await self.workers(lambda worker: worker["pid"])

    async def run(self, *command, **options):
        stdout, stderr = io.BytesIO(), io.BytesIO()
        code = await self.client.exec(self.id, command, stdout=stdout, stderr=stderr, **options)
        return code, stdout.getvalue(), stderr.getvalue()

    async def cli(self, *words):
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "distroml.cli.main", *words),
            env=os.environ | self.cluster.client_environ,
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
        )

    async def prints(self, *words, stdin=b""):
        process = await self.cli(*words)
        stdout, stderr = await asyncio.wait_for(process.communicate(stdin), 60)
        return process.returncode, stdout.decode(), stderr.decode()

    async def lingers(self, line="setsid sleep 170 & echo $$ $!; wait"):
        """The command line of a command with a child that has detached, and the ids of both."""
        process = await self.cli("exec", self.id, "--", "sh", "-c", line)
        return process, (await asyncio.wait_for(process.stdout.readline(), 60)).split()

    async def gone(self, pids):
        async def ask():
            return [pid for pid in pids if not is_gone(int(pid))]

        assert pids
        await self.cluster.until(ask, lambda left: not left, "the command to end", timeout_s=60)


@pytest_asyncio.fixture(loop_scope="module")
async def job(cluster, tmp_path):
    async with cluster.client("l2", timeout_s=60) as client:
        await cluster.until(
            client.workers, lambda found: not found["workers"], "free slots", timeout_s=60
        )
        script = Job(cluster, client, tmp_path)
        yield script
        if (await client.job(script.id))["finished_at"] is None:
            await client.cancel(script.id)


def main_threads(taken):
    return [
        (one["ranks"], one["frames"][-1])
        for one in taken["stacks"]
        if one["thread"] == "MainThread"
    ]


async def test_any_node_has_the_stacks_of_all_ranks_and_names_those_that_it_cannot_get(job):
    workers = await job.talks(4)
    for name in job.cluster.nodes:
        async with job.cluster.client(name) as client:
            taken = await client.stacks(job.id)
        assert main_threads(taken) == [
            ([1], "train.py:4 in odd"),
            ([0, 2, 3], "train.py:10 in <module>"),
        ]
        assert {one["thread"] for one in taken["stacks"]} == {"MainThread", "***"}
        assert taken["unanswered"] == []
    _, shown, _ = await job.prints("stacks", job.id)
    node = workers[1]["node"]
    assert (
        f"Rank 1 on {node}: MainThread\n  train.py:10 in <module>\n  train.py:4 in odd\n" in shown
    )
    assert await job.incidents() == []

    job.cluster.nodes["l1"].signal(signal.SIGSTOP)
    try:
        taken = await job.client.stacks(job.id)
    finally:
        job.cluster.nodes["l1"].signal(signal.SIGCONT)
    away = [one["rank"] for one in workers if one["node"] == "l1"]
    assert taken["unanswered"] == [
        {"ranks": away, "reason": "node 'l1' did not respond within 3 s"}
    ]
    assert {rank for ranks, _ in main_threads(taken) for rank in ranks} == {0, 1, 2, 3} - {*away}


async def test_a_hang_keeps_its_stacks_and_a_busy_command_does_not_hide_it(job):
    await job.submit(HANGS, 3, max_restarts=0, standby=False)
    await job.lines("ready", 3)
    with pytest.raises(Conflict, match="ended with the worker of rank 0"):
        await job.run("sh", "-c", "(while :; do seq 30000; sleep 0.2; done &); sleep 170")
    await job.ended("FAILED")
    (incident,) = await job.incidents()
    taken = incident["cause"]["stacks"]
    assert main_threads(taken) == [
        ([2], "train.py:4 in keep_the_gil"),
        ([0, 1], "train.py:6 in <module>"),
    ]
    assert [one["gil_held"] for one in taken["stacks"]] == [True, False]
    assert await job.lines("30000") == []
    _, shown, _ = await job.prints("incidents", job.id)
    assert "Ranks 0-1: MainThread\n  train.py:6 in <module>\n" in shown
    for call in (job.client.stacks(job.id), job.run("true")):
        with pytest.raises(Conflict, match=f"has ended .* 'distroml files {job.id}'"):
            await call


async def test_an_adapter_job_can_be_looked_into_and_its_stopped_rank_is_named(job):
    job.id = (await job.client.submit(endless_spec(workers=2, env={"OWN": "1"})))["job_id"]
    running = await until_step(job.cluster, job.client, job.id, 2)
    assert await job.run("sh", "-c", "echo $OWN", rank=1) == (0, b"1\n", b"")
    taken = await job.client.stacks(job.id)
    assert sorted(rank for ranks, _ in main_threads(taken) for rank in ranks) == [0, 1]
    os.kill(running["workers"][1]["pid"], signal.SIGSTOP)
    (incident,) = await job.cluster.until(job.incidents, bool, "an incident", timeout_s=60)
    taken = incident["cause"]["stacks"]
    reason = "its process is stopped, by a signal or a debugger"
    assert taken["unanswered"] == [{"ranks": [1], "reason": reason}]
    assert [ranks for ranks, _ in main_threads(taken)] == [[0]]


async def test_a_command_has_the_jobs_place_and_the_callers_streams(job):
    workers = await job.talks(3)
    rank = next(one["rank"] for one in workers if one["node"] == "l1")
    line = (await job.client.logs(job.id, rank=rank))["lines"][-1]["line"]
    source = "import os; print(os.getcwd(), *map(os.getenv, ['RANK', 'OWN', 'KEY', 'MASTER_PORT']))"
    told = f"{line.split()[2]} {rank} 1 *** None\n".encode()
    assert await job.run("python", "-c", source, rank=rank) == (0, told, b"")

    data = random.Random(1).randbytes(3_000_000)
    assert await job.run("cat", rank=rank, stdin=data) == (0, data, b"")
    assert await job.run("head", "-c3", stdin=data) == (0, data[:3], b"")
    halves = f"printf {SECRET[:9]} >&2; sleep 0.3; printf {SECRET[9:]}{SECRET[:9]} >&2; kill -9 $$"
    assert await job.run("sh", "-c", halves) == (137, b"", f"***{SECRET[:9]}".encode())
    code, _, said = await job.run("ls -l")
    assert (code, b"goes after sh -c" in said) == (127, True)
    code, left, _ = await job.run("sh", "-c", "setsid sleep 170 & echo $!")
    assert (code, is_gone(int(left))) == (0, True)
    with pytest.raises(Conflict, match="the ranks 0 to 2, not 3"):
        await job.run("true", rank=3)
    with pytest.raises(InvalidRequest, match="NUL"):
        await job.run("a\0")

    words = ("--", "sh", "-c", 'cat; echo "$@" >&2; exit 7', "-", "--help", "--json")
    assert await job.prints("exec", job.id, *words, stdin=b"in") == (7, "in", "--help --json\n")
    _, lines, _ = await job.prints("--json", "exec", job.id, "--", "printf", "é")
    assert list(map(json.loads, lines.splitlines())) == [{"stdout": "é"}, {"exit_code": 0}]
    records = (await job.client.audit())["records"]
    mine = [one for one in records if (one["action"], one["target"]) == ("exec-in-job", job.id)]
    assert sorted(one["outcome"] for one in mine) == ["conflict", *["ok"] * 8]
    assert await job.incidents() == []


async def test_a_command_is_started_once_and_belongs_to_its_caller(job):
    await job.talks(1)
    path = f"/api/jobs/{job.id}/exec"
    body = json.dumps({"command": ["sh", "-c", "echo x >> starts; echo; cat"], "key": "k"}).encode()
    call = job.client._transport.call
    first, again = await asyncio.gather(*(call("POST", path, body=body) for _ in range(2)))
    assert first == again
    path += f"/{first['exec_id']}"
    assert (await call("POST", f"{path}/output"))["stdout"] == "Cg=="
    assert await job.run("cat", "starts") == (0, b"x\n", b"")
    token = (await job.client.create_token("other", {"default": "submit"}))["token"]
    async with job.cluster.client(token=token) as other:
        with pytest.raises(NotFound, match="no such command of yours"):
            await other._transport.call("POST", f"{path}/output")
    for _ in range(2):
        taken = await call("POST", f"{path}/input", body=b'{"data": "YWI="}')
        assert taken == {"offset": 2, "closed": False}
    for stream, wrong in (("input", b'{"offset": 3}'), ("output", b'{"stdout_offset": 99}')):
        with pytest.raises(InvalidRequest):
            await call("POST", f"{path}/{stream}", body=wrong)


async def test_a_command_outlives_the_script_but_not_its_client_or_its_job(job):
    (worker,) = await job.talks(1)
    killed, of_killed = await job.lingers()
    interrupted, of_interrupted = await job.lingers()
    # Nobody reads its output for longer than a lease lasts.
    patient, of_patient = await job.lingers("echo $$; head -c 9000000 /dev/zero; sleep 170")
    killed.kill()
    interrupted.send_signal(signal.SIGINT)
    assert await interrupted.wait() == 130
    await job.gone(of_interrupted)
    os.kill(worker["pid"], signal.SIGKILL)
    await job.cluster.until(job.incidents, bool, "an incident", timeout_s=60)
    await job.gone(of_killed)
    await killed.wait()
    assert await job.run("cat", f"/proc/{int(of_patient[0])}/oom_score_adj") == (0, b"1000\n", b"")
    assert await patient.stdout.readexactly(9_000_000) == bytes(9_000_000)
    await job.client.cancel(job.id)
    assert b"the job has ended" in await asyncio.wait_for(patient.stderr.read(), 60)
    assert await patient.wait() == 4
    await job.gone(of_patient)
