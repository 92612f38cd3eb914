"""A run restarts and finishes although others delete the launcher's files or fill their disk."""

import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from distroml.common.host.process_tree import descendants_of
from tests.common.host.small_disk import mounted, take_bytes, take_inodes
from tests.launcher.launches import until

pytestmark = pytest.mark.slow

LINE = "--nproc-per-node 2 --max-restarts 2 script.py"
SCRIPT = """
    import distroml
    distroml.log(loss=1.0, step=1)
    Path(f"pids {rank} {attempt()}").write_text(f"{os.getpid()} {os.getppid()}")
    say(f"start {attempt()}")
    wait_for("end")
"""
DELETIONS = {
    "folder": "rm -r distroml-launcher-*",
    "all": 'rm -r "$PWD"',
    "files": "find . -type f -delete",
    "sockets": "find . -type s -delete",
    "log": "rm -r */node/raft",
}


def begun(run, attempt):
    """Wait until the ranks run, and their standby processes are ready."""
    run.prints(f"start {attempt}", 2)
    with run.client() as client:
        (job,) = client.jobs()["jobs"]

        def are_ready():
            workers = client.job(job["job_id"])["workers"]
            return workers and all((one["standby"] or {}).get("ready") for one in workers)

        until(are_ready)


def delete(run, what):
    """Run a deletion. It may fail to remove a folder in which the node has just written a file."""
    subprocess.run(DELETIONS[what], shell=True, cwd=run.temporary, check=False)


def kill(run, attempt, whom):
    script, worker = map(int, (run.folder / f"pids 1 {attempt}").read_text().split())
    os.kill(script if whom == "script" else worker, signal.SIGKILL)
    run.prints(f"start {attempt + 1}", 2)
    assert not os.path.exists(f"/proc/{script}/cwd")


def finish(run):
    (run.folder / "end").touch()
    run.exits(0)
    assert not run.leftovers()


@pytest.mark.integration("folder")
@pytest.mark.parametrize("what", DELETIONS)
def test_deleted_files_are_restored(launch, what):
    run = launch(LINE, SCRIPT)
    for attempt, whom in enumerate(["script", "worker"]):
        begun(run, attempt)
        delete(run, what)
        kill(run, attempt, whom)
    finish(run)
    assert "were deleted, and are restored" in run.err


def test_a_node_that_crashes_finds_its_restored_files(launch):
    run = launch(LINE, SCRIPT)
    begun(run, 0)
    delete(run, "folder")
    until(lambda: "are restored" in run.err)
    _supervisor, node, *_ = descendants_of(run.process.pid)
    os.kill(node, signal.SIGKILL)
    until(lambda: not os.path.exists(f"/proc/{node}"))
    kill(run, 0, "script")
    finish(run)


def test_all_hosts_may_be_cleaned_at_once(launch, port, tmp_path):
    line = f"--nnodes 2 --master-port {port} --max-restarts 1 --node-rank {{}} script.py"
    env = {"XDG_CACHE_HOME": str(tmp_path), "DISTROML_RUN_KEY": secrets.token_hex(32)}
    hosts = [launch(line.format(number), SCRIPT, env=env) for number in range(2)]
    for run in hosts:
        run.prints("start 0")
    delete(hosts[0], "all")
    os.kill(int((hosts[1].folder / "pids 1 0").read_text().split()[0]), signal.SIGKILL)
    for run in hosts:
        run.prints("start 1")
        (run.folder / "end").touch()
    for run in hosts:
        run.exits(0)
        assert "are restored" in run.err
    assert not hosts[0].leftovers()


@pytest.fixture
def small_temporary():
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as parent,
        mounted(Path(parent, "t"), "size=80m,nr_inodes=500") as place,
    ):
        yield place


@pytest.mark.namespaces
@pytest.mark.parametrize("fill", [take_bytes, take_inodes])
def test_the_directory_leaves_a_full_disk(small_temporary, launch, fill):
    run = launch(LINE, SCRIPT, env={"TMPDIR": str(small_temporary)})
    begun(run, 0)
    fill(small_temporary)
    kill(run, 0, "script")
    (link,) = small_temporary.glob("distroml-*")
    moved = link.readlink()
    begun(run, 1)
    shutil.rmtree(moved, ignore_errors=True)
    link.unlink()
    until(link.exists)
    kill(run, 1, "worker")
    finish(run)
    assert not os.path.lexists(link)
    assert not moved.exists()
