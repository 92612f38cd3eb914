"""Real nodes, started as the manifests say, in pods that get a new address at every start."""

import shutil
import signal
import subprocess

import pytest

from tests.deployments.kubernetes.pods import UNSHARE, Pods
from tests.deployments.kubernetes.support import until
from tests.deployments.tools import program

pytestmark = pytest.mark.timeout(600)
VOTERS = ("distroml-0", "distroml-1", "distroml-2")
LEARNERS = ("distroml-learner-0", "distroml-learner-1")


@pytest.fixture
def pods(tmp_path):
    trial = [program("unshare"), *UNSHARE[1:], "--net", program("ip"), "link", "add", "type"]
    if any(subprocess.run([*trial, kind]).returncode for kind in ("bridge", "veth")):
        pytest.skip("needs root, network namespaces and bridges")
    with Pods(tmp_path) as made:
        yield made


def start(pods, *names):
    for name in names:
        pods.start(name)
    until(lambda: all(map(pods.is_ready, names)), f"{names} to be ready")


def read(pods, path):
    return pods.ask(VOTERS[0], "GET", path)[1]


def submit(pods, voter, **spec):
    key = {"Idempotency-Key": spec["name"]}
    return until(lambda: pods.ask(voter, "POST", "/api/jobs", spec, **key)[1]["job_id"], "a write")


def test_an_address_that_changes_costs_no_step(pods):
    start(pods, *LEARNERS, *VOTERS)
    assert not list(pods.directory.glob("distroml-learner-*/**/admin-token*"))
    resources = {"workers": 3, "min_workers": 1}
    path = "/api/jobs/" + submit(pods, VOTERS[0], name="long", steps=10**7, resources=resources)

    def trains_on(*nodes):
        def step():
            job = read(pods, path)
            placed = {one["node"] for one in job["workers"]} == set(nodes)
            return placed and min(one["step"] for one in job["workers"])

        first = until(step, f"ranks on {nodes}")
        until(lambda: step() > first, "further steps")

    trains_on(*LEARNERS)
    leader = until(lambda: read(pods, "/api/cluster/leader")["leader"], "a leader")
    for name in (leader, LEARNERS[1]):
        pods.stop(name, signal.SIGKILL)
    start(pods, leader)
    trains_on(LEARNERS[0])
    start(pods, LEARNERS[1])
    trains_on(*LEARNERS)
    assert read(pods, "/api/cluster/nodes")["nodes"][-1]["ranks_at"] == pods.addresses[LEARNERS[1]]
    incidents = read(pods, f"{path}/incidents")["incidents"]
    assert {one["steps_lost"] for one in incidents} - {None} == {0}


def test_an_update_keeps_the_quorum_and_reads_outlast_it(pods):
    start(pods, *VOTERS)
    for ordinal in (2, 1, 0):
        name = VOTERS[ordinal]
        pods.stop(name)
        submit(pods, VOTERS[ordinal - 1], name=f"without-{name}")
        if ordinal == 2:  # the hardest case: its vote does not count at first
            shutil.rmtree(pods.directory / name)
        start(pods, name)
    until(lambda: read(pods, "/api/jobs")["jobs"], "a read")
    for name in VOTERS[1:]:
        pods.stop(name, signal.SIGKILL)
    until(lambda: pods.ask(VOTERS[0], "GET", "/ready")[0] == 503, "the loss of the leader")
    assert pods.is_ready(VOTERS[0])
    assert len(read(pods, "/api/jobs")["jobs"]) == 3

    pods.stop(VOTERS[0], signal.SIGKILL)
    pods.start(VOTERS[0])
    until(lambda: read(pods, "/health"), "the restart")
    assert not pods.is_ready(VOTERS[0]), "it has not caught up, so an update has to wait"
