"""A real script's files after kills, against those under torchrun."""

import asyncio
import re
import shutil
from pathlib import Path

import pytest
import torch

from distroml.client.downloads import download
from distroml.local_cluster import LocalCluster
from tests.launcher.launches import OURS, TORCHRUN
from tests.scripts.runs import ENVIRONMENT, PATIENT, Run
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(600)
SCRIPT = Path(__file__).with_name("script.py")


def contents(path):
    if path.is_dir():
        return None
    if path.suffix == ".pt":
        return [tensor.tolist() for tensor in torch.load(path).values()]
    if "tfevents" in path.name:
        from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

        return [
            (event.step, str(event.summary)) for event in LegacyEventFileLoader(str(path)).Load()
        ]
    return path.read_text()


def files_in(folder):
    paths = (path for path in sorted(folder.rglob("*")) if path.name != "script.py")
    paths = (path for path in paths if ".set-aside" not in path.parts)
    return [
        (re.sub("tfevents.*", "", str(path.relative_to(folder))), contents(path)) for path in paths
    ]


def run(launch, options, kills="", every=1, by=OURS):
    environment = {"KILLS": kills, "DISTROML_SNAPSHOT_EVERY": str(every)}
    one = launch(f"--nproc-per-node 2 {options} {SCRIPT}", "", by=by, env=environment)
    assert one.process.wait(500) == 0, one.err
    return one


@pytest.mark.parametrize(
    ("kills", "every", "options"),
    [
        pytest.param("evaluation:0 save:1", 1, "--no-standby", marks=pytest.mark.integration),
        pytest.param("step:7 recovery:0 save:1 save:2", 3, "", marks=pytest.mark.slow),
    ],
)
def test_the_files_are_those_of_torchrun(launch, kills, every, options):
    expected = run(launch, "--standalone", by=TORCHRUN)
    one = run(launch, f"--max-restarts 6 {options}", kills, every)
    assert one.err.count("recovering from") == len(kills.split()), one.err
    assert files_in(one.folder) == files_in(expected.folder), one.err
    assert not re.search(
        "none of its saves|twice|half written|lacks|does not undo|stays beside", one.err
    ), one.err


@pytest.mark.slow
async def test_the_files_of_a_job_are_those_of_torchrun(launch, tmp_path):
    environment = {"KILLS": "step:7 recovery:0 save:1", "DISTROML_SNAPSHOT_EVERY": "3"}
    (code := tmp_path / "code").mkdir()
    (folder := tmp_path / "files").mkdir()
    shutil.copy(SCRIPT, code)
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        job = await Run.submit(cluster, client, SCRIPT.name, code, env=ENVIRONMENT | environment)
        ended, said = await client.wait(job.job_id, 500), await job.output()
        assert (ended["status"], ended["restarts"]) == ("COMPLETED", 3), said
        await download(client, job.job_id, "", folder, force=True)
    expected = await asyncio.to_thread(run, launch, "--standalone", by=TORCHRUN)
    assert files_in(folder) == files_in(expected.folder), said
