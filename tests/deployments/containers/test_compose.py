"""The compose file as it is, with stand-ins for the images of others."""

import pytest

from tests.deployments.containers.building import BUILD_LIMIT_S
from tests.deployments.containers.podman import until
from tests.deployments.containers.stack import NODE_PORTS, SECRETS, SERVICES, Stack, container
from tests.deployments.containers.stand_ins import build_stand_ins

pytestmark = pytest.mark.timeout(2 * BUILD_LIMIT_S)


@pytest.fixture(scope="module")
def stack(podman, checkout):
    stack = Stack(podman, checkout)
    build_stand_ins(podman, SERVICES)
    try:
        stack.up()
        stack.log_in()
        yield stack
    finally:
        for service in SERVICES:  # pytest shows this after a failure
            log = podman.on_host("podman", "logs", "--tail=40", container(service), check=False)
            print(f"--- {service}\n{log.stdout}{log.stderr}")
        podman.remove_containers()


def test_ports_are_published_on_loopback_only():
    ports = [port for service in SERVICES.values() for port in service.get("ports", ())]
    assert {port.partition(":")[0] for port in ports} == {"127.0.0.1"}


def test_nodes_are_healthy_with_tls(stack):
    nodes = [container(name) for name in NODE_PORTS]
    until(lambda: all(map(stack.podman.is_healthy, nodes)), "all nodes to be healthy")


def test_the_api_and_the_bucket_ask_for_credentials(stack):
    status = ("--output", "/dev/null", "--write-out", "%{http_code}")
    assert stack.curl(f"http://{stack.address('s3')}:8333/checkpoints", *status) == "403"
    until(lambda: stack.curl("https://localhost:8101/api/jobs", *status) == "401", "a refusal")


def test_grafana_finds_its_files_and_no_other_secret(stack):
    assert stack.inside("grafana", "ls", "-A", SECRETS) == "password"
    variables = SERVICES["grafana"]["environment"]
    for name in ("GF_SECURITY_ADMIN_PASSWORD__FILE", "GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"):
        assert stack.inside("grafana", "cat", variables[name])


def test_prometheus_scrapes_every_node(stack):
    until(lambda: stack.promql('sum(up{cluster="compose"}) == 3'), "three nodes to be scraped")


def test_a_job_survives_the_stop_of_a_node_and_then_of_everything(stack):
    endless = ("--set=hyperparameters.epochs=100000", "--set=checkpointing.every_n_steps=50")
    job_id = stack.cli("submit", "digits.yaml", "--set=model=mlp", *endless)["job_id"]

    def job():
        found = stack.get(f"/api/jobs/{job_id}")
        assert found["status"] != "FAILED", found["reason"]
        return found

    def until_saved_by(*nodes):
        step = job()["step"]

        def has_saved():
            now = job()
            since = max(step, (now["current_generation"] or {}).get("resume_step", 0))
            is_there = {worker["node"] for worker in now["workers"]} == set(nodes)
            return is_there and (now["checkpoints"]["newest_step"] or 0) > since

        until(has_saved, f"a checkpoint of ranks on {nodes}")

    until_saved_by("a", "b", "c")
    stack.compose("stop", "c")
    until_saved_by("a", "b")

    stack.compose("down")
    stack.up()  # the same certificates and token must work
    until_saved_by("a", "b", "c")

    assert job()["current_generation"]["resume_step"] > 0
    assert job()["spec"]["checkpointing"]["store"].startswith("s3://")
    stack.cli("cancel", job_id)
    runs = "SELECT job_id, status FROM distroml.runs"
    until(lambda: stack.sql(runs) == f"{job_id}|CANCELLED", "the run in PostgreSQL")
