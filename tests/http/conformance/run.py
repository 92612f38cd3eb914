"""One run of schemathesis against a node of its own."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path

import aiohttp
from msgspec import Struct

from distroml.local_cluster import LocalCluster
from tests.http.auth.tokens import bearer
from tests.http.conformance import fenced_node

CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)
_PATH = {"PYTHONPATH": str(Path(__file__).parents[3])}


class Findings(Struct, frozen=True):
    exit_code: int
    report: str
    complaints: list[str]
    """Lines of the node's log about defects, and about attempts to reach out."""
    answers: list[str]
    """The node's counts by route and status."""


async def run(directory: Path, *options: str) -> Findings:
    """Run with these further options of ``schemathesis run``."""
    async with LocalCluster(
        directory, nodes=1, slots=0, auth=True, module=fenced_node.__name__, environ=_PATH
    ) as cluster:
        node = cluster.nodes["a"]
        logged = len(node.log_path.read_bytes())
        environ = {
            **_PATH,
            "PATH": os.defpath,
            "PYTHONHASHSEED": "0",
            "SCHEMATHESIS_HOOKS": f"{__package__}.hooks",
            "CONFORMANCE_GIVEN": json.dumps(await _prepare(cluster)),
        }
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "schemathesis.cli", "run", f"{node.url}/openapi.json"),
            *("--checks", ",".join(CHECKS), "--suppress-health-check", "all", "--warnings", "off"),
            *("--generation-database", "none", "--generation-with-security-parameters", "false"),
            *("--max-redirects", "0", "--request-timeout", "60", "--no-shrink", *options),
            cwd=directory,
            env=environ,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            report, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
        log = node.log_path.read_bytes()[logged:].decode(errors="replace").splitlines()
        complaints = [line for line in log if fenced_node.FENCED in line or " ERROR " in line]
        return Findings(await process.wait(), report.decode(), complaints, await _answers(cluster))


async def _prepare(cluster: LocalCluster) -> dict[str, object]:
    async with cluster.client() as client:
        member = await client.create_token("ci", {"default": "admin"})
        ended, queued = await client.submit({}), await client.submit({})
        await client.cancel(ended["job_id"])
    return {
        "root": cluster.token,
        "member": member["token"],
        "ended": ended["job_id"],
        "existing": {"job_id": queued["job_id"], "run_id": queued["run_id"], "project": "default"},
    }


async def _answers(cluster: LocalCluster) -> list[str]:
    url = f"{cluster.urls[0]}/metrics"
    async with aiohttp.request("GET", url, headers=bearer(cluster.token)) as response:
        lines = (await response.text()).splitlines()
    return [line for line in lines if line.startswith("distroml_http_requests_total")]
