"""The operator, with the manifests' arguments and roles, between Kubernetes' API and real nodes."""

import base64
import contextlib
import os
import secrets
import sys

import pytest

from distroml.client import Client
from distroml.local_cluster import free_ports
from distroml.security.bootstrap import bootstrap
from tests.deployments.kubernetes.manifests import arguments_and_variables, pod_spec
from tests.deployments.kubernetes.support import WAIT_S, request, started, until

pytestmark = pytest.mark.timeout(600)
SCALE = "/apis/apps/v1/namespaces/distroml/statefulsets/distroml-learner/scale"
DIES_AFTER_SUBMITTING = """
import os, runpy
from distroml.deploy.kubernetes.clients import Cluster

async def submit(*arguments, real=Cluster.submit, **options):
    await real(*arguments, **options)
    os._exit(9)

Cluster.submit = submit
runpy.run_module("distroml.kubernetes", run_name="__main__")
"""


class Site:
    """Starts the nodes of a cluster with accounts and TLS, and its operator."""

    def __init__(self, api, directory):
        self.api, self.directory = api, directory
        self.files = bootstrap(directory / "pki", {"a": ["127.0.0.1"]})
        self.peer_port, self.http_port, self.health_port = free_ports(3)
        self.url = f"https://127.0.0.1:{self.http_port}"
        token = self.files.admin_token.read_text()
        self.admin = Client(self.url, token=token, ca_file=self.files.ca, timeout_s=60)

    def voter(self):
        return self._node(
            "a",
            self.http_port,
            f"--peers=a=127.0.0.1:{self.peer_port}",
            "--slots=0",
            f"--https-cert={self.files.nodes['a'].certificate}",
            f"--https-key={self.files.nodes['a'].private_key}",
            f"--admin-token-file={self.files.admin_token}",
        )

    def learner(self, name):
        peer_port, http_port = free_ports(2)
        place = f"--join=a=127.0.0.1:{self.peer_port}", f"--listen=127.0.0.1:{peer_port}"
        return self._node(name, http_port, *place, "--slots=2")

    @contextlib.contextmanager
    def _node(self, name, port, *flags):
        own = f"--name={name}", f"--data-dir={self.directory / name}", f"--http=127.0.0.1:{port}"
        patient = "--node-timeout-ms=30000"
        with started(sys.executable, "-m", "distroml.node", *own, patient, *flags) as node:
            try:
                yield
            finally:
                node.terminate()  # so that it ends its workers
                node.wait(WAIT_S)

    def operator(self, *python):
        (container,) = pod_spec("Deployment", "distroml-operator")["containers"]
        arguments, variables = arguments_and_variables(container)
        variables |= {
            "KUBECONFIG": str(self.api.operator_kubeconfig),
            "DISTROML_URL": self.url,
            "DISTROML_CA_FILE": str(self.files.ca),
            "DISTROML_TOKEN_FILE": str(self.files.admin_token),
        }
        return started(
            sys.executable,
            *(python or container["command"][-2:]),
            *(one.replace("0.0.0.0:8080", f"127.0.0.1:{self.health_port}") for one in arguments),
            "--interval-s=0.2",
            "--scale-down-delay-s=0.2",
            env=os.environ | variables,
        )


class Team:
    """A namespace and a project of one name."""

    def __init__(self, site):
        self.api, self.admin, self.name = site.api, site.admin, f"vision-{secrets.token_hex(4)}"
        self.path = f"/apis/distroml.io/v1alpha1/namespaces/{self.name}/trainingjobs"
        self.core = f"/api/v1/namespaces/{self.name}"
        self.api("POST", "/api/v1/namespaces", {"metadata": {"name": self.name}})
        self.admin.create_project(self.name)
        self.give_token()

    def give_token(self):
        token = self.admin.create_token("ci", {self.name: "submit"})["token"]
        data = {"token": base64.b64encode(f"{token}\r\n".encode()).decode()}
        secret = {"metadata": {"name": "distroml-token"}, "data": data}
        self.api("POST", f"{self.core}/secrets", secret)

    def take_token(self):
        self.api("DELETE", f"{self.core}/secrets/distroml-token")

    def create(self, name, **spec):
        kind = {"apiVersion": "distroml.io/v1alpha1", "kind": "TrainingJob"}
        self.api("POST", self.path, kind | {"metadata": {"name": name}, "spec": spec})

    def change(self, name, **spec):
        self.api("PATCH", f"{self.path}/{name}", {"spec": spec})

    def delete(self, name):
        self.api.ask("DELETE", f"{self.path}/{name}")
        until(lambda: self.api.ask("GET", f"{self.path}/{name}")[0] == 404, f"{name} to go")

    def status(self, name, reason):
        """The status, once a condition has this reason."""

        def reached():
            status = self.api("GET", f"{self.path}/{name}")["status"]
            return any(one["reason"] == reason for one in status["conditions"]) and status

        return until(reached, f"{name} to be {reason}")

    def events(self):
        return {one["reason"] for one in self.api("GET", f"{self.core}/events")["items"]}

    def jobs(self):
        return [(one["name"], one["status"]) for one in self.admin.jobs(project=self.name)["jobs"]]


@pytest.fixture(scope="module")
def site(api, tmp_path_factory):
    site = Site(api, tmp_path_factory.mktemp("nodes"))
    with site.voter(), site.admin:
        until(site.admin.whoami, "the voter")
        yield site


@pytest.fixture
def team(site):
    team = Team(site)
    yield team
    for one in site.api("GET", team.path)["items"]:
        path = f"{team.path}/{one['metadata']['name']}"
        site.api("DELETE", path)
        site.api.ask("PATCH", path, {"metadata": {"finalizers": None}})
    for job in site.admin.jobs(status="QUEUED")["jobs"]:
        site.admin.cancel(job["job_id"])


def test_a_death_right_after_submitting_makes_no_second_job_and_leaves_none_behind(site, team):
    team.create("kept")
    with site.operator("-c", DIES_AFTER_SUBMITTING) as operator:
        assert operator.wait(WAIT_S) == 9
    team.take_token()
    team.give_token()  # with which the idempotency key no longer counts
    with site.operator("-c", DIES_AFTER_SUBMITTING) as operator:
        team.status("kept", "Submitted")
        team.create("deleted")
        assert operator.wait(WAIT_S) == 9
    assert "jobId" not in site.api("DELETE", f"{team.path}/deleted").get("status", {})
    with site.operator():
        team.delete("deleted")
    assert team.jobs() == [("deleted", "CANCELLED"), ("kept", "QUEUED")]


class TestWhileItRuns:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def operator(site):
        with site.operator() as process:
            until(lambda: request(site.health_port, None, "", "GET", "/health")[0] == 200, "health")
            yield
            process.terminate()
            assert process.wait(WAIT_S) == 0

    def test_deleting_cancels_the_job_even_when_the_token_went_first(self, team):
        team.create("first", tags=["baseline"])
        assert team.status("first", "Queued")["project"] == team.name
        until(lambda: team.events() >= {"Submitted", "Queued"}, "events")
        team.take_token()
        team.delete("first")
        assert team.jobs() == [("first", "CANCELLED")]

    def test_kubectl_shows_it_and_waits_for_it(self, team, real_api):
        team.create("first")
        job_id = team.status("first", "Queued")["jobId"]
        real_api.kubectl("wait", "--for=condition=Synced", "tj/first", "-n", team.name)
        row = real_api.kubectl("get", "tj", "--no-headers", "-n", team.name).split()
        assert row[:-1] == ["first", "Queued", "0", "0", "0", "True", job_id]

    def test_a_spec_can_be_corrected_until_it_is_submitted(self, team):
        team.create("first", stepps=5)
        status = team.status("first", "InvalidSpec")
        assert (status["phase"], team.jobs()) == ("Rejected", [])
        assert "stepps" in status["message"]
        team.change("first", stepps=None, steps=5)
        job_id = team.status("first", "Submitted")["jobId"]
        team.change("first", steps=6)
        team.status("first", "SpecChanged")
        team.admin.cancel(job_id)
        team.status("first", "Cancelled")
        team.change("first", steps=5)
        team.status("first", "Submitted")
        assert team.jobs() == [("first", "CANCELLED")]
        until(lambda: team.events() >= {"InvalidSpec", "SpecChanged"}, "warnings")

    def test_a_namespace_has_the_rights_of_its_token_and_no_more(self, site, team, tmp_path):
        other = Team(site)
        team.take_token()
        team.create("first", project=other.name)
        assert "distroml-token" in team.status("first", "Unauthorized")["message"]
        team.give_token()
        team.status("first", "NotFound")
        team.change("first", project=None, checkpointing={"store": tmp_path.as_uri()})
        team.status("first", "PermissionDenied")
        foreign = site.admin.submit({"name": "foreign", "project": other.name})["job_id"]
        site.api("PATCH", f"{team.path}/first/status", {"status": {"jobId": foreign}})
        assert "project" not in team.status("first", "NotFound")
        team.delete("first")
        assert (team.jobs(), other.jobs()) == ([], [("foreign", "QUEUED")])

    def test_learners_come_for_a_job_and_go_once_they_are_idle(self, site, team, tmp_path):
        def scaled_to(replicas):
            until(lambda: site.api("GET", SCALE)["spec"]["replicas"] == replicas, replicas)

        def learner_status():
            return site.admin.nodes()["nodes"][-1]["status"]

        site.admin.change_project(team.name, quota={"slots": 12})
        team.create("large", resources={"workers": 9})
        scaled_to(5)
        team.create("over-quota", resources={"workers": 7})
        team.status("over-quota", "Queued")
        assert site.admin.demand() == {"slots": 9}
        team.delete("large")
        scaled_to(4)
        with site.learner("distroml-learner-2"):
            team.create("small", script=f"sh -c 'until [ -e {tmp_path}/end ]; do sleep 1; done'")
            team.status("small", "Running")
            team.delete("over-quota")
            scaled_to(3)  # one would do, but the third is busy
            assert learner_status() == "ALIVE"
            (tmp_path / "end").touch()
            assert team.status("small", "Completed")["restarts"] == 0
            scaled_to(1)
            assert learner_status() == "DRAINING"
            site.admin.submit({"resources": {"workers": 40, "min_workers": 3}})
            scaled_to(8)
            assert learner_status() == "ALIVE"
