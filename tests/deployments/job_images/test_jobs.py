"""A job in an image recovers in every way, has what it has on the node, and leaves no container behind."""

import io
import json
import os
import signal
from pathlib import Path

import msgspec
import pytest

import distroml
from distroml.runtime.workspace.environments.support.requirements import LENT_AT
from distroml.runtime.workspace.environments.support.sitecustomize import BYTECODE_VARIABLE
from tests.deployments.job_images.building import IMAGE, PACKAGES
from tests.deployments.job_images.registry import serving
from tests.stacks.jobs import TIMEOUT_S
from tests.stacks.test_recovery import ADAPTER

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(900)]

IN_IMAGE = {"image": IMAGE, "mounts": [PACKAGES]}
LIMITED = {"workers": 2, "memory_bytes": 2**28}
CDI = {
    "cdiVersion": "0.5.0",
    "kind": "nvidia.com/gpu",
    "devices": [
        {
            "name": "all",
            "containerEdits": {
                "env": ["FROM_CDI=1"],
                "deviceNodes": [{"path": "/dev/nvidia0", "hostPath": "/dev/zero"}],
                "mounts": [
                    {
                        "hostPath": __file__,
                        "containerPath": "/opt/lib/driver",
                        "options": ["bind", "ro"],
                    }
                ],
            },
        }
    ],
}


async def submit(jobs, **fields):
    code = await jobs.client.upload_code(Path(__file__).with_name("code"))
    usual = {"script": "python waiting.py", "code": code, "standby": False, "resources": LIMITED}
    return (await jobs.client.submit(IN_IMAGE | usual | fields))["job_id"]


async def log_of(jobs, job_id):
    return [one["line"] for one in (await jobs.client.logs(job_id))["lines"]]


async def waiting_ranks(jobs, job_id, start=1):
    """Return the pids of both scripts once they have started so often."""

    async def find():
        lines = await log_of(jobs, job_id)
        assert (await jobs.client.job(job_id))["finished_at"] is None, lines
        return [int(one.split()[-1]) for one in lines if one.startswith("waiting in")]

    pids = await jobs.cluster.until(
        find, lambda pids: len(pids) >= 2 * start, "the scripts", timeout_s=TIMEOUT_S
    )
    return pids[-2:]


async def run_in(jobs, job_id, *command, rank=0):
    output = io.BytesIO()
    exit_code = await jobs.client.exec(job_id, command, rank=rank, stdout=output, stderr=output)
    assert exit_code == 0, output.getvalue()
    return output.getvalue().decode().strip()


def variables_of(pid):
    return dict(
        one.split("=", 1) for one in Path(f"/proc/{pid}/environ").read_text().split("\0") if one
    )


def worker_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


async def test_standby_processes_take_over(jobs):
    killed = await jobs.run(IN_IMAGE | {"script": "python saving.py", "standby": True}, kill=True)
    standbys = {str(one["standby"]["pid"]) for one in killed.workers_at_kill}
    assert set(killed.printed("same bits in process ")) == standbys, killed.lines
    assert killed.printed("resumed at step ") == ["3", "3"]


async def test_the_survivor_of_an_elastic_script_stays(jobs):
    killed = await jobs.run(
        IN_IMAGE | {"script": "python surviving.py", "standby": False}, kill=True
    )
    assert str(killed.workers_at_kill[0]["pid"]) in killed.printed("same bits in process ")
    assert killed.incidents[0]["steps_lost"] == 0


async def test_a_sharded_script_restarts_from_memory(jobs):
    await jobs.check_restart_from_memory(IN_IMAGE)


async def test_a_trainer_recovers_in_place(jobs):
    spec = {"script": "python tuning.py", "in_place": True, "standby": False}
    killed = await jobs.run(IN_IMAGE | spec, kill=True)
    assert str(killed.workers_at_kill[0]["pid"]) in killed.printed("ended in process "), (
        killed.lines
    )
    survivor, newcomer = killed.printed("result ")
    assert survivor == newcomer
    assert killed.incidents[0]["steps_lost"] == 0


async def test_an_adapter_recovers(jobs):
    calm = await jobs.run(IN_IMAGE | ADAPTER, kill=False)
    killed = await jobs.run(IN_IMAGE | ADAPTER, kill=True)
    assert killed.job["result"]["state_digest"] == calm.job["result"]["state_digest"]
    assert not killed.incidents[0]["source"].startswith("checkpoint")
    assert "2.8.0" in json.dumps(killed.job["result"]["platforms"])


async def test_a_script_has_its_images_variables_and_its_nodes_devices(jobs, podman, tmp_path):
    cdi = podman.root / "run/cdi/gpus.json"
    cdi.parent.mkdir()
    cdi.write_text(json.dumps(CDI))
    try:
        job_id = await submit(jobs, secrets=["KEY"], mounts=[PACKAGES, f"{tmp_path}:/data:ro"])
        pid, _ = await waiting_ranks(jobs, job_id)
    finally:
        cdi.unlink()
    expected = {
        "PATH": "/opt/tools:/opt/conda/bin:/bin",
        "LD_LIBRARY_PATH": "/opt/lib",
        "HOME": "/home/trainer",
        "GREETING": "image",
        "NCCL_SOCKET_IFNAME": "node0",
        "FROM_CDI": "1",
        "KEY": "not-for-podman",
    }
    assert {name: variables_of(pid).get(name) for name in expected} == expected
    assert "not-for-podman" not in podman("inspect", "--latest")
    root = Path(f"/proc/{pid}/root")
    assert (root / "opt/lib/driver").samefile(__file__)
    assert (root / "dev/shm").samefile(podman.root / "dev/shm")
    assert (root / "data").samefile(tmp_path)
    assert os.statvfs(root / "data").f_flag & os.ST_RDONLY
    code = "import sys; print(sys.prefix, len(open('/dev/nvidia0').read(3)))"
    assert await run_in(jobs, job_id, "python", "-c", code) == "/opt/conda 3"


async def test_a_job_cannot_write_to_the_nodes_packages(jobs):
    ours, packages = Path(distroml.__path__[0]), Path(msgspec.__path__[0]).parent
    job_id = await submit(jobs, mounts=[PACKAGES, f"{ours.parent}:/around"])
    pid, _ = await waiting_ranks(jobs, job_id)
    support = variables_of(pid)["PYTHONPATH"].split(os.pathsep)[-1]
    code = "import os, sys; print(*(os.access(path, os.W_OK) for path in sys.argv[1:]))"
    folders = ("/around", "/around/distroml", str(ours), f"{LENT_AT}{packages}", support)
    assert await run_in(jobs, job_id, "python", "-c", code, *folders) == "True" + " False" * 4
    # No process of the node has written bytecode for this level of optimization.
    code = "import sys; sys.dont_write_bytecode = False; import distroml.errors"
    await run_in(jobs, job_id, "python", "-OO", "-c", code)
    cached = os.listdir(f"{variables_of(pid)[BYTECODE_VARIABLE]}{ours}/__pycache__")
    assert "errors.cpython-311.opt-2.pyc" in cached


async def test_saves_stacks_datasets_and_a_stop_work(jobs, tmp_path):
    (tmp_path / "rows.jsonl").write_text('{"x": 1}\n{"x": 2}\n')
    task = await jobs.client.add_dataset("rows", str(tmp_path))
    await jobs.client.wait(task["job_id"], TIMEOUT_S)
    job_id = await submit(jobs, resources={"workers": 2})
    await waiting_ranks(jobs, job_id)

    async def kept():
        return {one["path"] for one in (await jobs.client.files(job_id))["files"]}

    assert "waiting.py" in json.dumps(await jobs.client.stacks(job_id))
    code = "import distroml; print(distroml.dataset('rows')[1]['x'])"
    assert await run_in(jobs, job_id, "python", "-c", code) == "2"
    await jobs.cluster.until(
        kept, lambda paths: "save.txt" in paths, "the save", timeout_s=TIMEOUT_S
    )
    await jobs.client.stop(job_id)
    await jobs.client.wait(job_id, TIMEOUT_S)
    assert "at-end.txt" in await kept()


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"script": "sh -c 'exit 37'"}, "37"),
        ({"script": "python -c \"b'x' * 2**29\""}, "out of memory"),
        ({"script": "ls"}, "image has no command 'ls'"),
        ({"image": "localhost/absent:1"}, "node 'a' does not have localhost/absent:1"),
    ],
    ids=["exit-code", "memory", "command", "image"],
)
async def test_a_failure_is_named(jobs, fields, reason):
    job = await jobs.client.wait(await submit(jobs, max_restarts=0, **fields), TIMEOUT_S)
    assert (job["status"], reason in job["reason"]) == ("FAILED", True), job["reason"]


@pytest.mark.parametrize("setting", ["PATH=/bin", "PATH=/broken"])
async def test_an_image_without_a_working_python_is_named(jobs, podman, tmp_path, setting):
    (tmp_path / "python3").symlink_to("/bin/sh")
    container = podman("create", IMAGE)
    podman("commit", f"--change=ENV {setting}", container, "localhost/broken:1")
    podman("rm", container)
    job_id = await submit(
        jobs, image="localhost/broken:1", mounts=[f"{tmp_path}:/broken"], max_restarts=0
    )
    assert "needs a python3" in (await jobs.client.wait(job_id, TIMEOUT_S))["reason"]


async def test_a_container_outlasts_each_worker_but_not_all(jobs, podman):
    job_id = await submit(jobs)
    workers = [worker_of(pid) for pid in await waiting_ranks(jobs, job_id)]
    await run_in(jobs, job_id, "sh", "-c", ": > /cache")
    for start, worker in enumerate(workers, 2):
        os.kill(worker, signal.SIGKILL)
        await waiting_ranks(jobs, job_id, start)
    await run_in(jobs, job_id, "sh", "-c", "test -e /cache", rank=1)

    async def containers():
        return podman("ps", "--all", "--quiet")

    jobs.cluster.nodes["a"].power_off()
    try:
        await jobs.cluster.until(containers, lambda left: not left, "its removal", timeout_s=60)
    finally:
        jobs.cluster.nodes["a"].start()
        await jobs.cluster.wait_ready()


async def test_a_killed_container_is_replaced_by_one_of_the_same_image(jobs, podman, unmonitored):
    podman("tag", IMAGE, "localhost/moving:1")
    job_id = await submit(jobs, image="localhost/moving:1")
    await waiting_ranks(jobs, job_id)
    of_run = ("ps", "--quiet", f"--filter=name={(await jobs.client.job(job_id))['run_id']}")
    podman("commit", "--change=ENV GREETING=newer", podman(*of_run), "localhost/moving:1")

    def kill(field):
        os.kill(
            int(podman("inspect", podman(*of_run), f"--format={{{{.State.{field}}}}}")),
            signal.SIGKILL,
        )

    kill("Pid")
    pid, _ = await waiting_ranks(jobs, job_id, 2)
    assert variables_of(pid)["GREETING"] == "image"
    assert any("but the job began with" in line for line in await log_of(jobs, job_id))
    unmonitored.append(podman(*of_run))
    kill("ConmonPid")  # it would have removed the container, which is now left to the node


async def test_an_image_is_pulled_once_for_all_ranks_of_a_node(jobs, podman, tmp_path):
    podman("push", "--format=v2s2", IMAGE, f"dir:{tmp_path}")
    with serving(tmp_path) as address:
        settings = f'[[registry]]\nlocation = "{address}"\ninsecure = true\n'
        (podman.directory / "registries.conf").write_text(settings)
        spec = {"image": f"{address}/training:2", "script": "sh -c 'echo from $GREETING'"}
        done = await jobs.run(IN_IMAGE | spec, kill=False)
    assert done.printed("image: pulling ") == [spec["image"]]
    assert done.printed("image: Copying blob")
    assert done.printed("from ") == ["image", "image"]
