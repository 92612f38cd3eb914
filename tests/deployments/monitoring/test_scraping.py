"""A real Prometheus, with the shipped configuration, scrapes secured nodes while one of them dies."""

import contextlib
import json
import math
import re
import shutil
import socket
import subprocess
from string import Template

import aiohttp
import pytest

from distroml.local_cluster import LocalCluster, free_ports
from tests.deployments.monitoring.shipped import ALERTS, DASHBOARD, PROMETHEUS, RECORDS
from tests.deployments.tools import program
from tests.integration.jobs import SLOW_NODES, UNHURRIED, long_spec, restored, until_step
from tests.warm.client import warm

pytestmark = pytest.mark.timeout(900)

TIMEOUT_S = 180.0
VARIABLES = {"cluster": "test", "project": ".*", "job_id": ".*", "__rate_interval": "1m"}
PANEL_QUERIES = [
    Template(target["expr"]).substitute(VARIABLES)
    for panel in DASHBOARD["panels"]
    for target in panel.get("targets", ())
]
ENDLESS = long_spec(steps=10**6, every=10**6, workers=1, entrypoint=UNHURRIED, project="vision")


class Prometheus:
    def __init__(self, cluster, address):
        self._cluster, self._address = cluster, address

    async def get(self, path, **params):
        url = f"http://{self._address}/api/v1/{path}"
        async with aiohttp.request("GET", url, params=params) as reply:
            if reply.status == 503:
                raise aiohttp.ClientConnectionError("it is still starting")
            assert reply.status == 200, (params, await reply.text())
            return (await reply.json())["data"]

    async def until(self, query):
        """Wait until a query has results that are all finite and not negative."""

        async def values():
            with contextlib.suppress(aiohttp.ClientConnectionError):
                found = await self.get("query", query=query)
                return [float(one["value"][1]) for one in found["result"]]

        def sensible(found):
            return found and all(0 <= value < math.inf for value in found)

        await self._cluster.until(values, sensible, query, timeout_s=TIMEOUT_S)


@contextlib.contextmanager
def scraping(binary, cluster, token):
    directory = shutil.copytree(PROMETHEUS, cluster.directory / "prometheus")
    shutil.copy(cluster.ca_file, directory)
    (directory / "token").write_text(f"{token}\n")
    targets = [url.removeprefix("https://") for url in cluster.urls]
    nodes = [{"targets": targets, "labels": {"cluster": "test"}}]
    (directory / "nodes.yml").write_text(json.dumps(nodes))
    config = directory / "prometheus.yml"
    config.write_text(config.read_text().replace("/run/secrets/distroml/", "").replace("15s", "2s"))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    flags = [f"--config.file={config}", f"--storage.tsdb.path={directory / 'data'}"]
    with subprocess.Popen([binary, *flags, f"--web.listen-address={address}"]) as process:
        try:
            yield Prometheus(cluster, address)
        finally:
            process.kill()


@pytest.fixture
def database_url():
    """Yield the URL of a database that is down. Nodes export the archive's metrics only if they have a database."""
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        yield f"postgresql://distroml@127.0.0.1:{refusing.getsockname()[1]}/distroml"


async def lose_a_node(cluster, client, prometheus, job_id):
    """The one with the job's only rank, some steps after a checkpoint. Returns the incidents once it is back."""
    await until_step(cluster, client, job_id, 20, TIMEOUT_S)
    await client.checkpoint_now(job_id)
    await prometheus.until(
        "distroml_job_step - on (instance, job_id) distroml_job_checkpoint_step > 20"
    )
    node = cluster.nodes[(await client.job(job_id))["workers"][0]["node"]]
    node.power_off()
    incidents = await restored(cluster, client, job_id)
    await prometheus.until(f'ALERTS{{alertname="DistroMLNodeLost", node="{node.name}"}}')
    await prometheus.until(f'distroml_node_failures_total{{node="{node.name}"}} > 0')
    node.start()
    await cluster.wait_ready(node.name, timeout_s=TIMEOUT_S)
    return incidents


async def check_figures(prometheus, incidents):
    lost_steps = incidents[0]["highest_step"] - incidents[-1]["resume_step"]
    assert lost_steps > 0
    of_cause = f'{{project="vision", cause="{incidents[0]["cause"]["kind"]}"}}'
    for query in (
        # All three agree, the one that was dead included.
        f"count(distroml_job_lost_steps_total{of_cause} == {lost_steps}) == 3",
        f'count_values("value", distroml_project_lost_seconds_total{of_cause} > 0) == 3',
        'count(distroml_queue_seconds_count{project="vision"} == 1) == 3',
        "max(resets(distroml_project_seconds_total[1h])) == 0",
        "job_id:distroml_goodput:ratio > 0 < 1",
        "project:distroml_goodput:ratio1h > 0 < 1",
        "node:distroml_memory_usage:ratio > 0 < 1",
        'project:distroml_quota_usage:ratio{resource="slots"} == 1',
        'distroml_oldest_queued_seconds{project="vision"} > 0',
        "distroml_archive_lag_seconds > 0",
        'absent(ALERTS{alertname="DistroMLNodeLost"})',
    ):
        await prometheus.until(query)


async def check_shipped_queries(prometheus):
    for query in (*PANEL_QUERIES, *(rule["record"] for rule in RECORDS)):
        await prometheus.until(query)
    for variable in DASHBOARD["templating"]["list"][1:]:
        selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
        match = {"match[]": Template(selector).substitute(VARIABLES)}
        assert await prometheus.get(f"label/{label}/values", **match)

    groups = (await prometheus.get("rules"))["groups"]
    health = [rule["health"] for group in groups for rule in group["rules"]]
    assert health == ["ok"] * len(RECORDS + ALERTS)
    queries = " ".join([*PANEL_QUERIES, *(rule["expr"] for rule in RECORDS + ALERTS)])
    known = {*await prometheus.get("label/__name__/values"), *await prometheus.get("metadata")}
    assert set(re.findall(r"[\w:]*distroml_[\w:]+", queries)) - known == set()


async def test_every_query_has_sensible_data_after_a_node_was_lost(tmp_path, database_url):
    binary = program("prometheus")
    arguments = [*SLOW_NODES, "--database-url", database_url]
    options = warm(slots=1, auth=True, tls=True, arguments=arguments)
    async with (
        LocalCluster(tmp_path, **options) as cluster,
        cluster.client(timeout_s=TIMEOUT_S) as client,
    ):
        await client.create_project("vision", quota={"slots": 1})
        token = (await client.create_token("monitoring", {"*": "read"}))["token"]
        with scraping(binary, cluster, token) as prometheus:
            await prometheus.until('count(distroml_queue_seconds_count{project="vision"}) == 3')
            job_id = (await client.submit(ENDLESS))["job_id"]
            queued_id = (await client.submit(ENDLESS))["job_id"]
            await check_figures(prometheus, await lose_a_node(cluster, client, prometheus, job_id))
            await check_shipped_queries(prometheus)
        for one in (queued_id, job_id):
            await client.cancel(one)
