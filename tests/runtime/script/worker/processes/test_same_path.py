"""The working directory has one path on all nodes, for root and for other users, or else the log says why not."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from distroml.common.host.isolation import mount_point
from distroml.errors import InvalidSpec
from distroml.local_cluster import LocalCluster
from distroml.runtime.script.worker.processes.program import Launch, Program
from distroml.runtime.script.worker.processes.same_path import SWITCH, SamePath, is_wanted
from distroml.runtime.script.worker.progress.failure import end_of
from tests.integration.jobs import SLOW_NODES
from tests.runtime.script.test_jobs import Script, stands_by
from tests.runtime.script.worker.processes.test_standby import until
from tests.runtime.workspace.isolation.privileges import SPEECH_UID, VISION_UID, needs_root
from tests.warm.client import ROOT, warm

pytestmark = [pytest.mark.namespaces, pytest.mark.slow, needs_root]

USERS = pytest.mark.parametrize("uid", [0, VISION_UID], ids=["root", "user"])
AS_IN_A_CONTAINER = ("setpriv", "--bounding-set", "-sys_admin")
AS_UNDER_SYSTEMD = ("unshare", "-m", "sh", "-ec", 'mount --make-rshared /; exec "$@"', "sh")


class Worker:
    def __init__(self, process):
        self.process, self.log = process, []

    def run(self, command):
        print(json.dumps(command), file=self.process.stdin, flush=True)
        for line in self.process.stdout:
            if line.startswith("answer "):
                return json.loads(line.removeprefix("answer ")).strip()
            self.log.append(line)
        raise AssertionError(self.log)


class Host:
    """Has a ``/var/tmp`` of its own, in a place that all users can reach."""

    def __init__(self, root):
        self.root, self.workers = root, []
        root.chmod(0o1777)

    def mount_point(self, uid):
        return self.root / mount_point.mount_point_of(uid).name

    def worker(self, uid, run="run", wrapper=(), **variables):
        (self.root / run / "files").mkdir(parents=True, exist_ok=True)
        for path in (self.root / run, self.root / run / "files"):
            os.chown(path, uid, uid)
        arguments = map(str, (self.root / run, self.root, uid))
        process = subprocess.Popen(
            [*wrapper, sys.executable, "-m", "tests.runtime.script.path_worker", *arguments],
            cwd=ROOT,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.workers.append(Worker(process))
        return self.workers[-1]


@pytest.fixture
def host():
    host = Host(Path(tempfile.mkdtemp(dir="/tmp")).resolve())
    yield host
    for worker in host.workers:
        worker.process.kill()
        worker.process.communicate(timeout=60)
    shutil.rmtree(host.root)


@USERS
def test_two_runs_have_their_own_files_at_one_path(host, uid):
    for run in ("one", "two"):
        worker = host.worker(uid, run)
        found = worker.run(f"echo {run} > ../beside; echo {run} > in; pwd -P; echo $PWD; id -u")
        assert found.split() == [*[f"{host.mount_point(uid)}/files"] * 2, str(uid)]
        assert not worker.log
    for run in ("one", "two"):
        for name in ("beside", "files/in"):
            assert (host.root / run / name).read_text() == f"{run}\n"
    assert not os.listdir(host.mount_point(uid))


@pytest.mark.integration
def test_scripts_of_a_user_reach_each_other_also_after_the_first_worker_has_died(host):
    first, second, third = (host.worker(VISION_UID) for _ in range(3))
    first.run("true")
    pid = second.run("echo shared > memory; exec 7< memory; sleep 170 > /dev/null 2>&1 & echo $!")
    try:
        first.process.kill()
        first.process.wait(60)
        assert third.run(f"cat /proc/{pid}/fd/7") == "shared"
        looks = f"host:cd /proc/{pid}; cat fd/7; grep -zc ^PWD= environ; grep -c stack maps"
        assert second.run(looks).split() == ["shared", "1", "1"]
    finally:
        os.kill(int(pid), signal.SIGKILL)


def test_what_the_host_mounts_later_appears(host):
    worker, later = host.worker(0, wrapper=AS_UNDER_SYSTEMD), host.root / "later"
    later.mkdir()
    worker.run("true")
    worker.run(f"host:mount -t tmpfs tmpfs {later}; echo data > {later}/set")
    assert worker.run(f"cat {later}/set") == "data"
    assert worker.run(f"host:ls {host.mount_point(0)}; echo end") == "end"


@USERS
def test_the_mount_point_is_locked_and_made_again_if_it_is_removed_anyway(host, uid):
    workers, path = [host.worker(uid), host.worker(uid)], host.mount_point(uid)
    for worker in workers:
        worker.run("echo kept > save")
    cleaner = os.open(path, os.O_RDONLY)
    with pytest.raises(BlockingIOError):
        fcntl.flock(cleaner, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(cleaner)
    path.rmdir()
    (found,) = {one.run(f"cat {path}/files/save; readlink /proc/self/ns/mnt") for one in workers}
    assert found.startswith("kept\n")


@pytest.mark.parametrize(
    ("obstacle", "why"),
    [
        ("container", "unshare: Operation not permitted"),
        ("link", "is not a directory of this user or of root"),
        ("owner", "is not a directory of this user or of root"),
        ("data", "is not empty"),
    ],
)
def test_where_it_cannot_be_had_the_real_path_is_used_and_the_log_says_so_once(host, obstacle, why):
    path = host.mount_point(0)
    if obstacle == "link":
        path.symlink_to(host.root)
    elif obstacle == "owner":
        path.mkdir()
        os.chown(path, SPEECH_UID, SPEECH_UID)
    elif obstacle == "data":
        (path / "data").mkdir(parents=True)
    wrapper = AS_IN_A_CONTAINER if obstacle == "container" else ()
    first, second = (host.worker(0, wrapper=wrapper) for _ in range(2))
    assert {one.run("pwd -P") for one in (first, second, first)} == {f"{host.root}/run/files"}
    (line,) = first.log + second.log
    assert why in line
    assert "--data-dir" in line


def test_same_path_mount_can_be_disabled(host):
    worker = host.worker(VISION_UID, **{SWITCH: "0"})
    found = worker.run("pwd -P; readlink /proc/self/ns/user")
    assert found.split() == [f"{host.root}/run/files", os.readlink("/proc/self/ns/user")]
    assert not worker.log
    assert not is_wanted({SWITCH: "False"})  # of a YAML file
    with pytest.raises(InvalidSpec, match=f"{SWITCH} is 'never'"):
        is_wanted({SWITCH: "never"})


def test_a_failure_of_ssh_in_a_user_namespace_names_the_switch(tmp_path):
    output = "Bad owner or permissions on /etc/ssh/ssh_config.d/site.conf\r\nfatal: no repository\n"
    error = end_of(128, 0.0, tmp_path / "error.json", output).error
    assert error.startswith("fatal: no repository. ")
    assert f"{SWITCH}=0" in error


MOVES = """
import os, pathlib, pickle, shutil, sys
outside = pathlib.Path(sys.argv[1])
def made(name):
    (outside / name).write_text(name)
    return outside / name
os.replace(made("replaced"), "replaced")
made("absolute").rename(os.path.abspath("absolute"))
os.link(os.fsencode(made("linked")), b"linked")
os.rename(made("relative"), "relative", dst_dir_fd=os.open(".", os.O_RDONLY))
inode = made("moved").stat().st_ino
assert os.stat(shutil.move(outside / "moved", "moved")).st_ino == inode
os.mkdir("folder")
os.rename("folder/", outside / "folder")
os.symlink("replaced", "link")
os.rename("link", outside / "link")
try:
    os.rename(outside / "missing", "never")
except FileNotFoundError as error:
    assert error.filename2 == "never"
assert pickle.loads(pickle.dumps(os.rename)) is os.rename and os.link in os.supports_dir_fd
"""


def test_files_are_renamed_and_linked_across_the_mount(host, monkeypatch):
    monkeypatch.setattr(mount_point, "PARENT", host.root)
    files, outside = host.root / "run/files", host.root / "outside"
    files.mkdir(parents=True)
    outside.mkdir()
    (files / "train.py").write_text(MOVES)
    same_path = SamePath(files.parent, "a")
    view = same_path.view({}, lambda: None)
    assert view.path != files
    command = [sys.executable, str(view.path / "train.py"), str(outside)]
    program = Program(Launch(command, {}, files, mounted=view), files.parent / "programs")
    program.start(1, {})
    until(lambda: program.exit_code() is not None, "the script ends")
    program.close()
    same_path.close()
    assert program.exit_code() == 0
    for name in ("replaced", "absolute", "linked", "relative", "moved"):
        assert (files / name).read_text() == name
    assert sorted(os.listdir(outside)) == ["folder", "link", "linked"]
    assert os.readlink(outside / "link") == "replaced"


@pytest.mark.asyncio
@pytest.mark.parametrize("uid", [0, VISION_UID], ids=["root", "project user"])
async def test_ranks_on_two_nodes_and_their_standby_processes_have_one_path(tmp_path, uid):
    source = """
        import os, time
        print("in", os.getcwd(), os.environ["PWD"])
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            print("pid", os.getpid())
            time.sleep(170)
    """
    users = ["--project-users", f"default={uid}"] if uid else []
    options = warm(nodes=2, slots=1, arguments=[*users, *SLOW_NODES])
    (tmp_path / "code").mkdir()
    async with LocalCluster(tmp_path / "cluster", **options) as cluster, cluster.client() as client:
        job = Script(cluster, client, tmp_path / "code")
        await job.submit(source, workers=2)
        await job.workers(stands_by)
        os.kill(int((await job.lines("pid ", 2))[0]), signal.SIGKILL)
        await job.ended("COMPLETED")
        path = mount_point.mount_point_of(uid) / "files"
        assert await job.lines("in ", 4) == [f"{path} {path}"] * 4
        await job.lines("distroml: the standby process takes over", 2)
