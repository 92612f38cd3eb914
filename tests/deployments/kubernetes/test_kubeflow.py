"""``deploy/kubeflow`` and the manual's ``TrainJob``. Kubernetes' controller of jobs runs, but not Kubeflow's."""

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
from tests.deployments.kubernetes.support import started, until
from tests.deployments.tools import ROOT, TOOLS, program
from tests.launcher.launches import TIMEOUT_S

RUNTIME = yaml.safe_load((ROOT / "deploy/kubeflow/runtime.yaml").read_text())
(REPLICATED,) = RUNTIME["spec"]["template"]["spec"]["replicatedJobs"]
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


class Job:
    """The Job that Kubeflow makes of the runtime. No kubelet runs, so each host seems unreachable."""

    PODS = "/api/v1/namespaces/default/pods"

    def __init__(self, api, name, hosts, **changes):
        self._api, self._name = api, name
        self._jobs = "/apis/batch/v1/namespaces/default/jobs"
        spec = REPLICATED["template"]["spec"] | {"parallelism": hosts, "completions": hosts}
        document = {"metadata": {"name": name}, "spec": spec | changes}
        api("POST", f"{self._jobs}?fieldValidation=Strict", document)

    def pods(self):
        """Return the names of the pods that have neither ended nor been deleted, by index."""
        return {
            int(pod["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"]): pod["metadata"]["name"]
            for pod in self._api("GET", f"{self.PODS}?labelSelector=job-name={self._name}")["items"]
            if pod["status"]["phase"] == "Pending" and "deletionTimestamp" not in pod["metadata"]
        }  # fmt: skip

    def await_pods(self, count):
        return until(lambda: len(pods := self.pods()) == count and pods, f"{count} pods")

    def end(self, pod, phase):
        self._api("PATCH", f"{self.PODS}/{pod}/status", {"status": {"phase": phase}})

    def evict(self, pod):
        binding = {"metadata": {"name": pod}, "target": {"kind": "Node", "name": "unreachable"}}
        self._api("POST", f"{self.PODS}/{pod}/binding", binding)
        self._api("DELETE", f"{self.PODS}/{pod}")

    def conditions(self):
        status = self._api("GET", f"{self._jobs}/{self._name}")["status"]
        return {condition["type"] for condition in status.get("conditions", ())}


@pytest.fixture
def with_jobs(real_api):
    with started(
        program("kube-controller-manager", real_api.programs),
        f"--kubeconfig={real_api.kubeconfig}",
        "--controllers=job,serviceaccount",
        "--leader-elect=false",
        "--secure-port=0",
    ):
        yield real_api


def test_lost_pods_are_replaced_and_one_that_comes_too_late_fails_nothing(with_jobs):
    job = Job(with_jobs, "outlasts", hosts=9)
    first = job.await_pods(9)
    job.evict(first[0])
    for index in range(1, 8):
        job.end(first[index], "Failed")
    assert set(job.await_pods(9).values()) & set(first.values()) == {first[8]}
    job.end(first[8], "Succeeded")
    until(lambda: "SuccessCriteriaMet" in job.conditions() and not job.pods(), "the job's success")
    assert job.conditions() == {"SuccessCriteriaMet"}  # until the unreachable host is given up
    with_jobs("DELETE", f"{job.PODS}/{first[0]}?gracePeriodSeconds=0")
    until(lambda: "Complete" in job.conditions(), "the job's end")


def test_an_index_that_has_used_up_its_retries_ends_the_job(with_jobs):
    job = Job(with_jobs, "fails", hosts=2, backoffLimitPerIndex=0)
    job.end(job.await_pods(2)[1], "Failed")
    until(lambda: "Failed" in job.conditions() and not job.pods(), "the job's failure")


@pytest.mark.parametrize("is_from_sdk", [False, True])
def test_the_runtimes_pods_recover_from_a_kill(tmp_path, is_from_sdk):
    (container,) = REPLICATED["template"]["spec"]["template"]["spec"]["containers"]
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
