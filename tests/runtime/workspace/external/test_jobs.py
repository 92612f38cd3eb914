"""Each way of recovery on two real nodes that share one ``script_dir``."""

import asyncio
import contextlib
import hashlib
import os
import signal
import textwrap

import pytest

from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES
from tests.runtime.script.inside.restore.replay import test_cluster as in_place
from tests.runtime.script.test_jobs import stands_by
from tests.warm.client import warm

pytestmark = pytest.mark.slow

DIES_IN_A_SAVE = """
    import os, pathlib, time, distroml
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        for name in ("step-1/a", "step-1/b", "step-2/a") if os.environ["RANK"] == "1" else ():
            distroml.saved()
            os.makedirs(os.path.dirname(name), exist_ok=True)
            pathlib.Path(name).write_text("state")
        print("waits")
        time.sleep(170)
    print("finds", os.getpid(), *sorted(os.listdir()))
"""
ELASTIC = """
    import os, signal, distroml, torch
    from distroml.runtime.script.inside.elastic.state import saving
    saving.LEAST_INTERVAL_S = 0
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = distroml.elastic(model, optimizer)
    for step in run.steps(20):
        if (run.generation, run.rank, step) == (1, 0, 11):
            os.kill(os.getpid(), signal.SIGKILL)
        model(torch.ones(4)).sum().backward()
        optimizer.step()
"""


@pytest.fixture
def running(tmp_path):
    @contextlib.asynccontextmanager
    async def run(source, *options, **fields):
        (folder := tmp_path / "project").mkdir()
        (folder / "train.py").write_text(textwrap.dedent(source))
        arguments = ["--script-dir", str(folder), *options, *SLOW_NODES]
        async with (
            LocalCluster(
                tmp_path / "cluster", **warm(nodes=2, slots=1, arguments=arguments)
            ) as cluster,
            cluster.client() as client,
        ):
            job = in_place.Held(cluster, client, folder)
            spec = {"script": "python train.py", "resources": {"workers": 2}, **fields}
            job.id = (await client.submit(spec))["job_id"]
            yield job

    return run


@pytest.mark.parametrize(
    ("options", "found"),
    [([], "step-1 step-2 train.py"), (["--script-dir-set-aside"], ".set-aside step-1 train.py")],
)
async def test_half_a_save_is_named_and_only_moved_on_request(running, options, found):
    async with running(DIES_IN_A_SAVE, *options) as job:
        await job.lines("waits", 2)
        workers = await job.workers(stands_by)
        os.kill(workers[1]["pid"], signal.SIGKILL)
        await job.ended("COMPLETED")
        expected = {f"{one['standby']['pid']} {found}" for one in workers}
        assert set(await job.lines("finds ", 2)) == expected
        await job.lines("distroml: step-2 may be half written: it has nothing like step-1/b", 1)
        assert not (await job.client.files(job.id))["files"]
    assert [one.read_text() for one in job.code.rglob("step-2/a")] == ["state"]


async def test_an_elastic_script_recovers_and_leaves_no_state_for_the_next_run(running):
    async with running(ELASTIC, standby=False) as job:
        assert (await job.ended("COMPLETED"))["restarts"] == 1
    assert os.listdir(job.code) == ["train.py"]


@pytest.mark.frameworks
@pytest.mark.timeout(3 * in_place.TIMEOUT_S)
async def test_a_newcomer_that_begins_by_deleting_the_saves_leaves_torchruns(running, tmp_path):
    expected = await asyncio.to_thread(in_place.saves_under_torchrun, tmp_path / "calm")
    (tmp_path / "0-saved-16").touch()
    fields = {"env": {"HOLDS": str(tmp_path)}, "standby": False, "hang_limit_s": 600}
    async with running(in_place.SCRIPT.read_text(), in_place=True, **fields) as job:
        job.holds = tmp_path
        os.kill(await job.at("0-saved-16"), signal.SIGKILL)
        await job.release("0-saved-16", 2)
        await job.until(lambda view: view["status"] == "COMPLETED", "its end")
        assert not await job.lines("distroml: all ranks restart")
    assert expected == {
        str(one.relative_to(job.code)): hashlib.sha256(one.read_bytes()).hexdigest()
        for one in job.code.rglob("*")
        if one.is_file() and one.name != "train.py"
    }
