"""Real nodes and clients, in processes that lack what Windows or macOS lack."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.client import AsyncClient
from distroml.client.submission import prepare
from distroml.local_cluster import NODE_MODULE, LocalCluster
from tests.portability import imitation
from tests.warm.client import warm

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
LIMIT_S = 240
ON_WINDOWS = """
import sys
from tests.portability.imitation import imitate
imitate("win32")
from distroml.cli.main import app, run
from distroml.cli.terminal import prepare
prepare()
"""
EVERY_COMMAND = """
codes = {name: run([name, "--help"]) for name in app if not name.startswith("-")}
assert {name for name, code in codes.items() if code} == {"run", "up", "down", "slurm", "replay", "drill"}, codes
assert run(["certs", "key", "--out", "key"]) == 0
import distroml
for name in ("submit", "Job"):
    getattr(distroml, name)
"""
SESSION = r"""
import pathlib, time, distroml.client
def ok(*words):
    assert run(words) == 0, words
ok("login", sys.argv[1])
ok("submit", "--name", "one", "--workers", "1", "--", r"bin\run.sh", r"conf\a.txt")
ok("watch", "one")
ok("logs", "one")
ok("files", "one", "get", "out", "-o", "../got")
job = distroml.submit(lambda path: path / "x", pathlib.Path("conf"), workers=1)
assert repr(job.result()) == "PurePosixPath('conf/x')"
ok("submit", "--detach", "--name", "two", "--workers", "1", "--", "sleep", "600")
with distroml.client.Client() as client:
    job_id = client.jobs()["jobs"][0]["job_id"]
    while client.job(job_id)["status"] != "RUNNING":  # the test limits this process's time
        time.sleep(0.2)
ok("exec", "two", "--", "echo", "beside")
ok("cancel", "two")
ok("logout")
"""
SCRIPT = """#!/bin/sh
mkdir out && cp "$1" out/copy && ln -s copy out/last && ls > out/listing && echo 学習
"""


def run(*words, cwd, given="", **variables):
    return subprocess.run(
        [sys.executable, *words],
        cwd=cwd,
        env={**os.environ, "PYTHONPATH": str(ROOT), **variables},
        input=given,
        capture_output=True,
        encoding="utf-8",
        timeout=LIMIT_S,
    )


@pytest.mark.integration
def test_on_windows_every_command_loads_or_says_where_to_run_it(tmp_path):
    done = run("-c", ON_WINDOWS + EVERY_COMMAND, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "'up' does not run on Windows; run it in WSL" in done.stderr


async def test_a_client_on_windows_logs_in_submits_follows_and_downloads(tmp_path):
    project, data = tmp_path / "project", b"a\r\nb\n\x1a\0"
    for path, content in {"bin/run.sh": SCRIPT.encode(), "conf/a.txt": data}.items():
        (project / path).parent.mkdir(parents=True)
        (project / path).write_bytes(content)
    async with LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=1, auth=True)) as cluster:
        done = await asyncio.to_thread(
            run,
            *("-c", ON_WINDOWS + SESSION, *cluster.urls),
            cwd=project,
            given=f"{cluster.token}\r\n",
            DISTROML_CREDENTIALS_FILE=str(project / "saved.json"),
        )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "学習" in done.stdout
    assert "beside" in done.stdout
    assert "Left out (your saved tokens): saved.json" in done.stdout + done.stderr
    assert "Links are left out on Windows: out/last." in done.stderr
    assert (tmp_path / "got/copy").read_bytes() == data
    assert "saved.json" not in (tmp_path / "got/listing").read_text().split()


async def test_a_voter_on_macos_leads_a_job_on_linux_and_keeps_it_over_a_crash(tmp_path):
    synced, project = tmp_path / "synced", tmp_path / "project"
    project.mkdir()
    (project / "run.sh").write_text("echo trained | tee result\n")
    on_macos = {imitation.VARIABLE: "darwin", imitation.FULL_SYNCS: str(synced)}
    cluster = LocalCluster(
        tmp_path / "nodes",
        nodes=1,
        learners=1,
        slots=(0, 1),
        environ={"PYTHONPATH": str(ROOT), **on_macos},
        module=imitation.__name__,
    )
    voter, learner = cluster.nodes.values()
    learner._module = NODE_MODULE
    async with cluster, cluster.client() as client:
        job_id = (await prepare({"script": "sh run.sh", "code": str(project)}).send(client))[
            "job_id"
        ]
        await cluster.until(
            lambda: client.job(job_id),
            lambda job: job["status"] == "COMPLETED",
            "the job's end",
            timeout_s=LIMIT_S,
        )
        voter.kill()
        voter.start()
        await cluster.wait_ready()
        async with AsyncClient(voter.url) as through_voter:
            await through_voter.download_file(job_id, "result", tmp_path / "result")
            assert "trained" in str(await through_voter.logs(job_id))
            await through_voter.doctor()
    assert (tmp_path / "result").read_text() == "trained\n"
    assert "Traceback" not in voter.log_path.read_text()
    log = max((tmp_path / "nodes/a/raft").rglob("*.wal"))
    assert str(log.stat().st_ino) in synced.read_text().split()


@pytest.mark.parametrize(
    ("system", "advice"),
    [("darwin", "Give --slots 0"), ("win32", "in WSL or in a Linux container")],
)
@pytest.mark.integration("darwin-Give --slots 0")
def test_a_node_that_cannot_run_there_says_what_to_do_instead(tmp_path, system, advice):
    words = ("-m", imitation.__name__, "--data-dir", "data")
    done = run(*words, cwd=tmp_path, **{imitation.VARIABLE: system})
    assert done.returncode
    assert advice in done.stderr
    assert "Traceback" not in done.stderr
    assert not (tmp_path / "data").exists()
