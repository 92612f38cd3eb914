"""A follower leaves the same run on a server as W&B's own library does.

Both run in a network namespace with nothing but loopback, so W&B's service is never reached.
"""

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.spec.tracking import Wandb
from tests.deployments.tools import ROOT, program
from tests.runtime.integrations.trackers.rig import RUN, Rig
from tests.runtime.integrations.trackers.wandb_server import ENTITY, KEY, WandbServer

pytestmark = pytest.mark.timeout(600)

WITH_LIBRARY = """
import wandb
settings = wandb.Settings(console="off", disable_git=True, x_disable_stats=True, x_disable_meta=True,
                          x_disable_machine_info=True, x_save_requirements=False, x_service_wait=200, init_timeout=200)
run = wandb.init(id="theirs", project="p", name="job", tags=["data=v2"], notes="first try", group="sweep",
                 config={"seed": 0}, settings=settings)
run.define_metric("*", step_metric="distroml/step")
for step in (10, 20):
    run.log({"distroml/step": step, "loss": 0.5, "norm": float("inf")})
print(run.url)
run.finish(255)
"""


def essence(run, link):
    config = json.loads(run.fields["config"])
    metrics = config["_wandb"]["value"]["m"]
    fields = ("project", "entity", "displayName", "groupName", "notes", "tags")
    return {
        "fields": {name: run.fields[name] for name in fields},
        "seed": config["seed"],
        "axes": {one["2"]: metrics[one["5"] - 1]["1"] for one in metrics if "2" in one},
        "columns": sorted(json.loads(run.lines[0])),
        "points": [run.points("loss"), run.points("norm")],
        "summary": [run.summary[name] for name in ("loss", "_step", "distroml/step")],
        "exit_code": run.exit_code,
        "link": link.strip().removesuffix(run.fields["name"]),
    }


async def both_runs(directory, python):
    async with WandbServer() as server:
        environ = {
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "PATH": os.defpath,
            "WANDB_BASE_URL": server.address,
            "WANDB_API_KEY": KEY,
            "WANDB_ENTITY": ENTITY,
            "WANDB_ERROR_REPORTING": "false",
        }
        command = [python, "-c", WITH_LIBRARY]
        link = await asyncio.to_thread(
            subprocess.check_output, command, cwd=directory, env=environ, text=True, timeout=450
        )
        target = Wandb(project="p", entity=ENTITY, url=server.address)
        rig = Rig(directory, target, tags={"data": "v2"}, notes="first try", group="sweep")
        rig.train([10, 20], loss=0.5, norm=float("inf"))
        await rig.finish()
        return essence(server.runs[RUN], rig.progress.link), essence(server.runs["theirs"], link)


def test_tracker_and_wandb_library_produce_the_same_run(tmp_path):
    python = Path(program("wandb")).with_name("python")
    loopback = f'{program("ip")} link set lo up && exec "$@"'
    apart = [program("unshare"), "--net", "sh", "-c", loopback, "sh"]
    if subprocess.run([*apart, "true"], capture_output=True).returncode:
        pytest.skip("this user cannot make a network namespace")
    command = [
        sys.executable,
        "-m",
        "tests.deployments.trackers.test_wandb_library",
        tmp_path,
        python,
    ]
    ours, theirs = json.loads(subprocess.check_output([*apart, *command], cwd=ROOT))
    assert ours == theirs


if __name__ == "__main__":
    print(json.dumps(asyncio.run(both_runs(Path(sys.argv[1]), sys.argv[2]))))
