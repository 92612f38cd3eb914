"""``deploy/kubeflow`` and the manual's ``TrainJob``. Kubeflow's controller itself does not run."""

import json
import os
import re
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from distroml.launcher.rendezvous.network import bound
from tests.deployments.tools import ROOT, TOOLS, program
from tests.launcher.launches import TIMEOUT_S

RUNTIME = yaml.safe_load((ROOT / "deploy/kubeflow/runtime.yaml").read_text())
PAGE = (ROOT / "docs/run/schedulers.md").read_text()
JOB = yaml.safe_load(re.search(r"```yaml\n(apiVersion.*?)```", PAGE, re.DOTALL)[1])
ROUND_TRIP = """
import json, sys
from kubeflow_trainer_api import models
document = json.load(sys.stdin)
json.dump(getattr(models, "TrainerV1alpha1" + document["kind"]).from_dict(document).to_dict(), sys.stdout)
"""
DIES_ONCE = """
import os, signal, time
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), signal.SIGKILL) if os.environ["RANK"] == "1" else time.sleep(3600)
print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"])
"""


def as_kubeflow_reads(document):
    """Return what is left of a document in the models of Kubeflow's schema, which drop unknown fields."""
    command = [TOOLS / "python", "-c", ROUND_TRIP]
    return json.loads(subprocess.check_output(command, input=json.dumps(document).encode()))


def test_the_runtime_and_the_job_fit_kubeflows_schema():
    program("kubernetes-validate")  # it shares the environment of the models
    assert as_kubeflow_reads(RUNTIME) == RUNTIME
    assert as_kubeflow_reads(JOB)["spec"]["trainer"].keys() == JOB["spec"]["trainer"].keys()
    assert JOB["spec"]["runtimeRef"]["name"] == RUNTIME["metadata"]["name"]
    misspelled = json.loads(json.dumps(RUNTIME).replace("backoffLimit", "backOffLimit"))
    assert as_kubeflow_reads(misspelled) != misspelled


@pytest.mark.parametrize("is_from_sdk", [False, True])
def test_the_runtimes_pods_recover_from_a_kill(tmp_path, is_from_sdk):
    (replicated,) = RUNTIME["spec"]["template"]["spec"]["replicatedJobs"]
    (container,) = replicated["template"]["spec"]["template"]["spec"]["containers"]
    command = [*container["command"], *JOB["spec"]["trainer"]["args"]]
    (tmp_path / "train.py").write_text(DIES_ONCE)
    key = secrets.token_hex(32)
    with bound("127.0.0.1", 0) as reserved:
        environ = {
            **{variable["name"]: variable.get("value", key) for variable in container["env"]},
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(tmp_path),
            "PET_NNODES": "2",
            "PET_NPROC_PER_NODE": "1",
            "PET_MASTER_ADDR": "127.0.0.1",
            "PET_MASTER_PORT": str(reserved.getsockname()[1]),
        }
        pods = [
            subprocess.Popen(
                ["bash", "-c", "torchrun train.py"] if is_from_sdk else command,
                cwd=tmp_path,
                env=environ | {"PET_NODE_RANK": str(index)},
                stdout=subprocess.PIPE,
                text=True,
            )
            for index in range(2)
        ]
        try:
            outputs = [pod.communicate(timeout=TIMEOUT_S)[0] for pod in pods]
        finally:
            for pod in pods:
                pod.kill()
    assert outputs == ["rank 0 of 2\n", "rank 1 of 2\n"]
    assert [pod.returncode for pod in pods] == [0, 0]
