"""Real trackers follow jobs while workers, leaders and the trackers themselves are killed."""

import asyncio
import json
import math
import os
import signal
import subprocess
import sys

import pytest

from distroml.local_cluster import LocalCluster
from distroml.model.commands.housekeeping import LabelJob
from distroml.runtime.integrations.trackers.mlflow import key_of
from distroml.spec.labels import LabelChange
from distroml.spec.tracking import Mlflow, Tensorboard
from tests.deployments.trackers.servers import PATIENCE_S, MlflowServer, TensorboardServer
from tests.runtime.integrations.trackers.rig import RUN, Rig, constant
from tests.runtime.integrations.trackers.wandb_server import KEY, WandbServer
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(900)

STEPS = 1000
SCRIPT = f"""
import os, sys, time
for step in range(1, {STEPS} + 1):  # it saves nothing, so each failure repeats all steps
    while not os.path.exists(f"{{sys.argv[1]}}/open-{{(step - 1) // 200}}"):
        time.sleep(0.05)
    print(f"step={{step}} loss={{step / 8}}", flush=True)
    time.sleep(0.002)
"""


@pytest.fixture(scope="module")
def mlflow(tmp_path_factory):
    with MlflowServer(tmp_path_factory.mktemp("mlflow")) as server:
        yield server


@pytest.fixture(scope="module")
def logdir(tmp_path_factory):
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def tensorboard(tmp_path_factory, logdir):
    with TensorboardServer(tmp_path_factory.mktemp("tensorboard"), logdir) as server:
        yield server


@pytest.fixture
async def wandb():
    async with WandbServer() as server:
        yield server


async def distroml(cluster, *words):
    """What the command prints."""
    command = [sys.executable, "-m", "distroml.cli.main", *map(str, words)]
    environ = os.environ | cluster.client_environ
    done = await asyncio.to_thread(
        subprocess.run, command, env=environ, capture_output=True, text=True, timeout=PATIENCE_S
    )
    return done.stdout or done.stderr


async def until(cluster, job, what, holds):
    async with cluster.client() as client:
        ask = lambda: client.job(job["job_id"])  # noqa: E731
        return await cluster.until(ask, holds, what, timeout_s=PATIENCE_S)


def all_have(field, value):
    return lambda job: {one[field] for one in job["trackers"].values()} == {value}


async def test_tensorboard_shows_late_steps_in_their_place(tmp_path, logdir, tensorboard):
    rig = Rig(tmp_path, Tensorboard(directory=str(logdir)))
    rig.train([1])
    rig.train([4, 5], generation=2)
    await rig.turn()
    rig.train([2, 3])
    await rig.finish()
    assert await tensorboard.points_at_end("job_job-1", "loss") == constant(range(1, 6))


async def test_mlflow_takes_repeated_batches_odd_values_and_changed_tags(tmp_path, mlflow):
    await mlflow.ready()
    rig = Rig(tmp_path, Mlflow(url=f"{mlflow.url}/"), tags={"draft!": ""}, params={"a+b": 1})
    rig.loses = lambda command: True  # the run is made, and the log never hears of it
    await rig.turn()
    odd = {"acc@1": 1.0, "../up": 2.0, "a//b": 3.0, "größe": 4.0, "n": math.nan, "i": math.inf}
    rig.train([1], **odd)
    rig.train(range(1, 1201))
    await rig.turn_unconfirmed()
    run = mlflow.only_run("vision")
    twin = [{"key": "distroml.run_id", "value": RUN}]
    mlflow.api("runs/create", {"experiment_id": run["experiment_id"], "tags": twin})
    mlflow.api("runs/set-tag", {"run_id": run["run_id"], "key": "theirs", "value": "kept"})
    rig.log.ok(LabelJob(job_id="job-1", change=LabelChange(tags={"draft!": None, "best": "yes"})))
    await rig.finish()

    run = mlflow.only_run("vision")
    assert (run["status"], rig.progress.error) == ("KILLED", "")
    assert mlflow.points(run, "loss") == constant(range(1, 1201))
    assert [len(mlflow.points(run, key_of(name))) for name in odd] == [1] * len(odd)
    assert {name for name in run["tags"] if "." not in name} == {"theirs", "best"}


async def test_a_deleted_experiment_ends_its_runs_and_gets_a_successor(tmp_path, mlflow):
    await mlflow.ready()
    target = Mlflow(url=mlflow.url, experiment="tidied")
    running, later = (Rig(tmp_path / name, target) for name in ("running", "later"))
    await running.turn()
    mlflow.api("experiments/delete", {"experiment_id": mlflow.only_run("tidied")["experiment_id"]})
    running.train([1])
    await running.turn()
    assert running.progress.status == "ABANDONED"
    assert "was deleted" in running.progress.error
    await later.finish()
    assert mlflow.only_run("tidied (2)")["run_id"] == later.progress.run


async def test_a_host_name_that_mlflow_does_not_list_is_named_as_the_cause(tmp_path, mlflow):
    await mlflow.ready()
    # Another spelling of 127.0.0.1, which its patterns do not match.
    rig = Rig(tmp_path, Mlflow(url=mlflow.url.replace("127.0.0.1", "[::ffff:127.0.0.1]")))
    await rig.turn()
    assert "403; Invalid Host header" in rig.progress.error
    assert "--allowed-hosts" in rig.progress.error


async def test_an_adapter_on_an_open_node_needs_nothing_but_the_url(tmp_path, mlflow):
    await mlflow.ready()
    spec = {
        "steps": 400,
        "resources": {"workers": 2},
        "tracking": {"mlflow": {"url": mlflow.url, "experiment": "adapter"}},
    }
    async with LocalCluster(tmp_path, **warm(nodes=1)) as cluster, cluster.client() as client:
        job = await client.submit(spec)
        job = await until(cluster, job, "the run's end", all_have("status", "FINISHED"))
    run = mlflow.only_run("adapter")
    assert [step for step, _ in mlflow.points(run, "loss")] == list(range(1, 401))
    assert run["metrics"] == pytest.approx(job["metrics"])
    assert (run["status"], run["params"]["model"]) == ("FINISHED", "mlp")


async def submit_script(cluster, directory, mlflow, wandb, logdir):
    """Submit the script, and check that it is refused until the administrator has allowed its trackers."""
    (directory / "train.py").write_text(SCRIPT)
    words = ["submit", "--json", "-d", "--no-code", "--tag=data=v2", "--max-restarts=20"]
    words += [f"--track=mlflow={mlflow.url}", f"--track=tensorboard={logdir}", "--track=wandb=p"]
    words += [f"--set=tracking.wandb.url={wandb.address}", "--workers=1"]
    words += ["--", "python", directory / "train.py", directory, "--lr=0.5"]
    assert "distroml webhook allow 127.0.0.1:" in await distroml(cluster, *words)
    await distroml(cluster, "webhook", "allow", "127.0.0.1")
    await distroml(cluster, "project", "set", "default", "--store", logdir.as_uri())
    return json.loads(await distroml(cluster, *words))


async def kill_in_turn(cluster, job, directory, mlflow, tensorboard):
    async def train(stage):
        (directory / f"open-{stage}").touch()
        return await until(cluster, job, f"stage {stage}", lambda now: now["step"] > 200 * stage)

    async def kill_leader(how):
        node = cluster.nodes[await cluster.leader(PATIENCE_S)]
        getattr(node, how)()
        await cluster.leader(PATIENCE_S)
        node.start()
        await cluster.wait_ready(node.name, timeout_s=PATIENCE_S)

    await train(0)
    await until(cluster, job, "the first steps in all trackers", all_have("step", 200))
    await train(1)
    await kill_leader("kill")  # the process that follows
    await train(2)
    now = await until(cluster, job, "a script", lambda now: now["workers"][0]["pid"])
    os.kill(now["workers"][0]["pid"], signal.SIGKILL)
    await until(cluster, job, "the next leader to follow", all_have("step", 600))
    await train(3)
    mlflow.kill()
    tensorboard.kill()
    await train(4)
    await until(
        cluster,
        job,
        "the job to end while MLflow is away",
        lambda now: now["outcome"] and now["trackers"]["mlflow"]["status"] == "RETRYING",
    )
    await until(cluster, job, "W&B to go on", lambda now: now["trackers"]["wandb"]["step"] == STEPS)
    mlflow.start()
    tensorboard.start()
    await kill_leader("power_off")


async def test_no_kill_loses_or_repeats_a_step(tmp_path, logdir, mlflow, tensorboard, wandb):
    await mlflow.ready()
    options = warm(slots=1, auth=True, tls=True, environ={"DISTROML_SECRET_WANDB_API_KEY": KEY})
    async with LocalCluster(tmp_path / "cluster", **options) as cluster:
        job = await submit_script(cluster, tmp_path, mlflow, wandb, logdir)
        await kill_in_turn(cluster, job, tmp_path, mlflow, tensorboard)
        job = await until(cluster, job, "all trackers to finish", all_have("status", "FINISHED"))
        shown = await distroml(cluster, "job", job["job_id"])
    assert job["restarts"] >= 1
    assert KEY not in shown + cluster.log_tails(10_000)
    expected = [(step, step / 8) for step in range(1, STEPS + 1)]

    run = mlflow.only_run("default")
    assert mlflow.points(run, "loss") == expected
    assert (run["status"], run["params"]["lr"], run["tags"]["data"]) == ("FINISHED", "0.5", "v2")
    link = f"{mlflow.url}/#/experiments/{run['experiment_id']}/runs/{run['run_id']}"
    assert f"FINISHED, step {STEPS}, {link}" in shown
    assert "last error" in shown

    name = f"{job['name']}_{job['job_id']}"
    assert await tensorboard.points_at_end(name, "loss") == expected
    await tensorboard.until(lambda: tensorboard.session(name)[1] == "STATUS_SUCCESS")
    assert tensorboard.session(name)[0]["lr"] == 0.5

    (stored,) = wandb.runs.values()
    assert (stored.points("loss"), stored.exit_code) == (expected, 0)
