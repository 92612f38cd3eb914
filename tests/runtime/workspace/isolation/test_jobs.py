"""Jobs of two projects on real nodes that keep them apart. All that they try to read was planted by the test."""

import io
import json
import os
import signal
import sys
import textwrap
import time
from pathlib import Path

import pytest
import pytest_asyncio

from distroml.common.host.cgroups import read_text
from distroml.common.host.limits import ChildGroups
from distroml.common.host.process_tree import stat_of, state_of
from distroml.local_cluster import LocalCluster
from distroml.runtime.control.messages import AGENT_GRACE_S
from distroml.runtime.workspace.isolation.sandboxes import host_wide_name
from tests.integration.jobs import (
    SLOW_NODES,
    kill_workers,
    long_spec,
    restored,
    until_checkpoint,
    until_step,
)
from tests.node.collector import Collector
from tests.runtime.script.test_jobs import Script
from tests.runtime.storage.stores.object_server import BUCKET, CREDENTIALS, object_server
from tests.runtime.workspace.environments.wheels import build_wheel
from tests.runtime.workspace.isolation import programs
from tests.runtime.workspace.isolation.privileges import (
    SPEECH_UID,
    VISION_UID,
    needs_cgroups,
    needs_root,
)
from tests.warm.client import warm

pytestmark = [
    pytest.mark.namespaces,
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    needs_root,
]

SCRIPT = {"script": "python train.py", "standby": False}
ADAPTER = {"entrypoint": "train:Adapter", "steps": 1}
BOTH = pytest.mark.parametrize("kind", [SCRIPT, ADAPTER], ids=["script", "adapter"])
MIB = 1024**2


@pytest.fixture(scope="module")
def collector():
    made = Collector()
    yield made
    made.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory, collector):
    root = tmp_path_factory.mktemp("cluster")
    for project in ("vision", "speech"):
        (root / "secrets/projects" / project).mkdir(parents=True)
        (root / "secrets/projects" / project / "KEY").write_text(f"planted-{project}-value")
    (root / "open").write_text("for all")
    # Shown to workers and open to all, so that it is the node that has to hide what is in it.
    root.chmod(0o755)
    environ = CREDENTIALS | {
        "PYTHONPATH": os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), str(root)))),
        "AWS_SECRET_ACCESS_KEY": "planted-aws-value",
        "DISTROML_TOKEN": "planted-token-value",
        "DISTROML_SECRET_OTHER": "planted-default-value",
        "PASSED_ON": "planted-shared-value",
    }
    arguments = [
        *("--project-users", f"vision={VISION_UID},speech={SPEECH_UID}"),
        *("--worker-variables", "PASSED_*,DISTROML_*", "--secrets-dir", str(root / "secrets")),
        *("--hang-floor-ms", "120000", "--otlp-endpoint", collector.url, *SLOW_NODES),
    ]
    options = warm(nodes=2, slots=2, arguments=arguments, environ=environ)
    async with LocalCluster(root, **options) as cluster, cluster.client() as client:
        await client.create_project("vision")
        await client.create_project("speech")
        yield cluster


class Job(Script):
    async def start(self, source, **spec):
        (self.code / "train.py").write_text(textwrap.dedent(source))
        spec = {"project": "vision", "code": await self.client.upload_code(self.code), **spec}
        submitted = await self.client.submit(spec)
        self.id, self.run_id = submitted["job_id"], submitted["run_id"]
        return self


@pytest_asyncio.fixture(loop_scope="module")
async def start(cluster, tmp_path):
    async with cluster.client(timeout_s=60) as client:
        await cluster.until(
            client.workers, lambda found: not found["workers"], "free slots", timeout_s=60
        )
        yield lambda source, **spec: Job(cluster, client, tmp_path).start(source, **spec)
        for job in (await client.jobs())["jobs"]:
            if job["finished_at"] is None:
                await client.cancel(job["job_id"])


async def until_none(cluster, find, what):
    async def ask():
        return list(find())

    await cluster.until(ask, lambda found: not found, what, timeout_s=60)


async def test_a_command_runs_in_the_jobs_sandbox_and_stacks_come_out_of_it(start, cluster):
    job = await start("import time; print('up'); time.sleep(170)", **SCRIPT, secrets=["KEY"])
    await job.lines("up", 1)
    await job.workers(lambda worker: worker["pid"])
    (stack,) = (await job.client.stacks(job.id))["stacks"]
    assert stack["frames"] == ["train.py:1 in <module>"]
    other = cluster.directory / "secrets/projects/speech/KEY"
    line = f'id -u; echo "$KEY$DISTROML_TOKEN"; cat {other} 2>/dev/null; ls train.py > /dev/stdout'
    stdout = io.BytesIO()
    assert await job.client.exec(job.id, ["sh", "-c", line], stdout=stdout) == 0
    assert stdout.getvalue().decode().split() == [str(VISION_UID), "***", "train.py"]


def groups_of(node):
    return ChildGroups(f"{host_wide_name(node.name, node.data_dir)}-")


@BOTH
async def test_a_job_has_nothing_of_the_node_or_of_another_project(cluster, start, kind):
    root, spread = cluster.directory, {"workers": 2, "nodes": 2}
    other = await start(
        programs.LEAVES_FILES, **SCRIPT, project="speech", secrets=["KEY"], resources=spread
    )
    paths = {*await other.lines("left ", 10), root / "open", root / "secrets/projects/speech/KEY"}
    for node in cluster.nodes.values():
        (node.data_dir / "planted").write_text("of the node")
        paths |= {node.data_dir / "planted", *node.data_dir.glob(f"workers/{other.run_id}/*")}
        paths.add(next(node.store_dir.glob("blobs/[!.]*")))
    env = {"PATHS": json.dumps(list(map(str, paths)))}
    job = await start(programs.LOOKS, **kind, secrets=["KEY"], env=env)
    await job.ended("COMPLETED")
    saw = json.loads((await job.lines("saw ", 1))[0])
    assert set(saw["ids"]) == {VISION_UID}
    assert saw["readable"] == [str(root / "open")]
    assert saw["planted"] == ["shared", "vision"]
    assert saw["status"] == ["0" * 16, "1"]
    # A Python without memfd_create has this file in some directory, and with its pid in the name.
    (made_by_itself,) = (one for one in saw["open"] if "distroml-stacks" in one[0])
    assert made_by_itself[0].endswith(" (deleted)")
    assert made_by_itself[1] == VISION_UID
    assert [one for one in saw["open"] if job.run_id not in one[0]] in ([], [made_by_itself])
    assert saw["oom"] >= 500
    assert (await job.client.job(job.id))["trace_id"] in saw["traceparent"]
    await other.client.cancel(other.id)
    places = [root / name / part for name in cluster.nodes for part in ("runs", "tmp")]
    places += [
        Path("/dev/shm", host_wide_name(name, root / name), "runs") for name in cluster.nodes
    ]
    left = [place / other.run_id for place in places]
    await until_none(cluster, lambda: filter(Path.exists, left), "the run's directories to go")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("spec", "told"),
    [
        ({"project": "default"}, "no user for project 'default' on a, b"),
        ({"secrets": ["OTHER"]}, "no secret OTHER for project 'vision' on a, b"),
    ],
)
async def test_a_job_waits_for_what_the_nodes_lack(cluster, start, spec, told):
    job = await start("print('ran')", **ADAPTER, **spec)
    await cluster.until(lambda: job.client.job(job.id), lambda now: told in now["reason"], told)
    await job.client.cancel(job.id)
    assert not await job.incidents()


async def test_an_adapter_recovers_to_the_same_bits(cluster, start):
    spec = long_spec(steps=200, workers=3, entrypoint="train:Adapter")
    spec["checkpointing"] = {"every_n_steps": 100, "delta": True}
    job = await start(programs.TRAINS, **spec, env={"SLOW": "1"})
    client = job.client
    await kill_workers((await until_step(cluster, client, job.id, 1))["workers"][:1])
    await cluster.until(
        job.incidents, lambda found: found and found[0]["recovered_at"], "a recovery", timeout_s=90
    )
    saved = await client.checkpoint_now(job.id)
    assert (await job.incidents())[0]["source"].startswith("rank ")
    await kill_workers((await client.job(job.id))["workers"])
    await restored(cluster, client, job.id)
    for tmp in cluster.directory.glob(f"*/tmp/{job.run_id}"):
        (tmp / "hurry").touch()
    result = (await job.ended("COMPLETED"))["result"]
    last = (await client.checkpoints(job.id))["checkpoints"][-1]
    assert saved["step"] < last["step"]
    assert [len(list(one.glob("worker_*"))) for one in cluster.copies(last["directory"])] == [3, 3]
    calm = await start(programs.TRAINS, **spec)
    assert (await calm.ended("COMPLETED"))["result"]["state_digest"] == result["state_digest"]


async def test_an_object_store_is_used_without_its_credentials(start):
    with object_server() as url:
        saving = {"store": f"s3://{BUCKET}/vision?endpoint={url}&region=us-east-1"}
        first = await start(programs.TRAINS, **ADAPTER, checkpointing=saving)
        assert (await first.ended("COMPLETED"))["result"]["checkpoint_step"] == 1
        longer = ADAPTER | {"steps": 2}
        jobs = [
            await start(programs.TRAINS, **longer, init_from=source)
            for source in ({"job": first.id}, None)
        ]
        digests = [(await job.ended("COMPLETED"))["result"]["state_digest"] for job in jobs]
        assert digests[0] == digests[1]


async def test_a_script_has_its_environment_standby_and_kept_files(cluster, start, tmp_path):
    (tmp_path / "requirements.txt").write_text(f"./{build_wheel(tmp_path, 'extra').name}")
    job = await start(
        programs.RESUMES,
        script="python train.py",
        environment="requirements.txt",
        env={"PIP_NO_INDEX": "1"},
        resources={"workers": 2, "nodes": 2},
    )
    workers = await job.workers(lambda one: one["standby"] and one["standby"]["ready"])
    await cluster.until(
        lambda: job.client.files(job.id),
        lambda kept: len(kept["files"]) == 2,
        "the files of both ranks",
        timeout_s=60,
    )
    os.kill(workers[0]["pid"], signal.SIGKILL)
    await job.ended("COMPLETED")
    expected = {f"{one['standby']['pid']} True {VISION_UID}" for one in workers}
    assert set(await job.lines("resumed ", 2)) == expected


@pytest.mark.timeout(400)
async def test_the_survivor_of_an_elastic_script_stays(cluster, start):
    job = await start(programs.ELASTIC, **SCRIPT, resources={"workers": 2})
    await cluster.until(job.incidents, bool, "rank 1 to be lost", timeout_s=150)
    await job.ended("COMPLETED")
    (weights,) = set(await job.lines("weights ", 2))
    assert weights.endswith(str(VISION_UID))
    assert any("from rank 0" in line for line in await job.lines(""))


@needs_cgroups
@BOTH
async def test_a_kill_at_the_projects_memory_limit_is_named(cluster, start, kind):
    async with cluster.client() as client:
        await client.change_project("speech", worker_memory_bytes=200 * MIB)
    resources = {"memory_bytes": 900 * MIB}
    job = await start(programs.GROWS, **kind, project="speech", resources=resources, max_restarts=0)
    reason = (await job.ended("FAILED"))["reason"]
    assert "out of memory: killed at the worker's limit of 200 MiB" in reason
    for node in cluster.nodes.values():
        await until_none(cluster, groups_of(node).numbers, "its groups to be removed")


@needs_cgroups
async def test_the_next_agent_takes_over_workers_and_their_groups(cluster, start):
    spec = long_spec(steps=2000, every=2, entrypoint="train:Adapter", resources={"cpus": 0.9})
    job = await start(programs.TRAINS, **spec, env={"SLOW": "1"})
    await until_checkpoint(cluster, job.client, job.id)
    (worker,) = await job.workers(lambda one: one["pid"])
    node = cluster.nodes[worker["node"]]
    assert host_wide_name(node.name, node.data_dir) in read_text(
        Path(f"/proc/{worker['pid']}/cgroup")
    )
    # Another leader would declare the node lost before it is back, and move the rank.
    await job.client.transfer_leadership(node.name)
    node.kill()
    killed_s = time.monotonic()
    node.start()
    await cluster.wait_ready()
    was_in_time = time.monotonic() - killed_s < AGENT_GRACE_S / 2
    step = (await job.client.job(job.id))["step"]
    await cluster.until(
        lambda: job.client.checkpoints(job.id),
        lambda found: found["checkpoints"][-1]["step"] > step + 2,
        "a later checkpoint",
        timeout_s=90,
    )
    incidents = (await job.client.incidents(job.id))["incidents"]
    if was_in_time and not any(one["cause"]["kind"] == "node_lost" for one in incidents):
        assert [one["pid"] for one in await job.workers(bool)] == [worker["pid"]]
    await job.client.cancel(job.id)
    await until_none(cluster, groups_of(node).numbers, "its group to be removed")


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "limits", [{}, pytest.param({"cpus": 1.5}, marks=needs_cgroups)], ids=["free", "limited"]
)
async def test_an_adapters_own_forkserver_is_confined_as_its_worker_is(cluster, start, limits):
    spec = ADAPTER | {"steps": 2000, "python": sys.executable, "resources": limits}
    job = await start(programs.TRAINS, **spec, env={"SLOW": "1"})
    running = await cluster.until(
        lambda: job.client.job(job.id),
        lambda found: found["step"] or found["finished_at"],
        "its first step",
        timeout_s=300,
    )
    assert running["finished_at"] is None, running["reason"]
    (worker,) = running["workers"]
    node, pids = cluster.nodes[worker["node"]], (worker["pid"], stat_of(worker["pid"]).parent)
    for process in (Path(f"/proc/{pid}") for pid in pids):
        assert process.stat().st_uid == VISION_UID
        groups = read_text(process / "cgroup")
        assert (host_wide_name(node.name, node.data_dir) in groups) == bool(limits)
    await job.client.cancel(job.id)
    await until_none(
        cluster, lambda: [pid for pid in pids if state_of(pid) not in ("", "Z")], "both to end"
    )
