"""Asks a node at one moment for all that the demo needs. ``dashboard/src/demo/recording.ts`` describes the result."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Iterable, Iterator
from typing import Any
from urllib.parse import parse_qsl, quote, urlencode

import aiohttp

from tests.dashboard.recorder.tour import JOB_ID

SCHEMA = "/openapi.json"
COMPARE = "/api/experiments/compare"
DIGITS = 5
"""Significant digits of the points of curves, which are most of a recording."""
DRAWS = 3
ATTEMPTS = 10
_BUSY = (429, 503)
MAX_FILE_BYTES = 20_000
TEXT_FILES = (".csv", ".json", ".py", ".txt")
_CHOICES = {"days": ("7", "30", "90", "365")}
"""What pages offer for parameters that may be any number."""
_PROJECT = "/api/projects/{project}"
_COMPUTED = re.compile(
    r"/api/(experiments(/groups)?|jobs/[^/]+/(metrics|logs/lines|files)|datasets/[^/]+/samples)(\?|$)"
)
"""The page answers these itself, from the whole of what they select from."""


class Snapshot:
    """``responses`` has, by URL, each status with its ``json`` or ``text``."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session
        self.responses: dict[str, dict[str, Any]] = {}

    async def take(self, asked: Iterable[str]) -> None:
        """``asked`` are the URLs that pages have asked for; what one asked about a job is asked about all."""
        runs = (await self._keep("/api/experiments?limit=1000"))["runs"]
        jobs = [run["job_id"] for run in runs]
        urls = {url for url in asked if not _COMPUTED.match(url)}
        urls |= {
            JOB_ID.sub(job, url) for url in urls for job in jobs if len(JOB_ID.findall(url)) == 1
        }
        schema, names = await self._keep(SCHEMA), await self._names(jobs)
        urls |= set(_plain_reads(schema, names))
        urls |= {other for url in urls for other in _variants(url, schema, names[_PROJECT])}
        # Job by job, so that the answers about one that runs are of the same moment.
        for job in jobs:
            await self._keep_job(job, [url for url in urls if job in url])
        for url in sorted(urls):
            await self._keep(url)
        for dataset in (await self._keep("/api/datasets"))["datasets"]:
            await self._keep_dataset(dataset, jobs)

    async def _names(self, jobs: list[str]) -> dict[str, list[str]]:
        nodes = (await self._keep("/api/cluster/nodes"))["nodes"]
        projects = (await self._keep("/api/projects"))["projects"]
        return {
            "/api/jobs/{job_id}": jobs,
            "/api/cluster/nodes/{name}": [one["name"] for one in nodes],
            _PROJECT: [one["name"] for one in projects],
        }

    async def _keep_job(self, job: str, urls: list[str]) -> None:
        path = f"/api/jobs/{job}"
        for series in (await self._keep(f"{path}/metrics?max_points=10000&times=true"))["series"]:
            assert len(series["steps"]) == series["total"], f"{job} has too many steps"
            series["values"] = [one and float(f"{one:.{DIGITS}g}") for one in series["values"]]
        log = await self._keep(f"{path}/logs/lines?direction=forward&limit=5000")
        assert not log["more"], f"{job} has too many lines"
        await self._keep(f"{COMPARE}?run={job}", {"run_ids": [job], "max_points": 0})
        for url in sorted(urls):
            await self._keep(url)
        for one in (await self._keep(f"{path}/checkpoints")).get("checkpoints", ()):
            await self._keep(f"{path}/checkpoints/{one['step']}")
        for file in (await self._keep(f"{path}/files")).get("files", ()):
            if file["size_bytes"] <= MAX_FILE_BYTES and file["path"].endswith(TEXT_FILES):
                await self._keep(f"{path}/files/{quote(file['path'])}")

    async def _keep_dataset(self, dataset: dict[str, Any], jobs: list[str]) -> None:
        async def keep(part: str, **query: object) -> Any:
            given = {"project": dataset["project"]} | {
                k: v for k, v in query.items() if v is not None
            }
            return await self._keep(
                f"/api/datasets/{dataset['reference']}{part}?{urlencode(given)}"
            )

        await keep("")
        await keep("/samples", n=50)
        await keep("/samples", which="longest")
        for seed in range(DRAWS):
            await keep("/samples", which="random", seed=seed)
        for job in (None, *jobs):
            for host in (await keep("/placement", job=job)).get("hosts", ()):
                await keep("/placement", job=job, host=host["node"], n=100)

    async def _keep(self, url: str, body: object = None) -> Any:
        """Returns its document. Refusals are kept too, since pages show them."""
        if url not in self.responses:
            self.responses[url] = await self._ask(url, body)
        return self.responses[url].get("json")

    async def _ask(self, url: str, body: object) -> dict[str, Any]:
        method, target = ("POST", url.partition("?")[0]) if body else ("GET", url)
        for _ in range(ATTEMPTS):
            async with self._session.request(method, target, json=body) as response:
                text = await response.text()
            if response.status not in _BUSY:
                assert response.status not in (401, 500), f"{url}: {text}"
                is_json = response.content_type.endswith("json")
                content = {"json": json.loads(text)} if is_json else {"text": text}
                return {"status": response.status, **content}
            await asyncio.sleep(float(response.headers.get("Retry-After", 1)))
        raise TimeoutError(f"{url} was asked for {ATTEMPTS} times: {text}")


def _plain_reads(schema: dict[str, Any], names: dict[str, list[str]]) -> Iterator[str]:
    """Each read of JSON without parameters, also those that a page makes only after a click."""
    for path, methods in schema["paths"].items():
        read = methods.get("get", {})
        is_json = "application/json" in read.get("responses", {}).get("200", {}).get("content", {})
        needs_more = any(
            one["in"] == "query" and one.get("required") for one in read.get("parameters", ())
        )
        if not (path.startswith("/api/") and is_json) or needs_more:
            continue
        urls = [path] + [
            path.replace(prefix, re.sub("{.*}", name, prefix))
            for prefix, values in names.items()
            for name in values
        ]
        yield from (url for url in urls if "{" not in url and not _COMPUTED.match(url))


def _variants(url: str, schema: dict[str, Any], projects: list[str]) -> Iterator[str]:
    """With each other project, and each other choice of a parameter that has few."""
    path, _, query = url.partition("?")
    given = dict(parse_qsl(query))
    templates = [path] if path in schema["paths"] else schema["paths"]
    template = next(
        (one for one in templates if re.fullmatch(re.sub("{.*?}", "[^/]+", one), path)), None
    )
    for parameter in schema["paths"][template]["get"].get("parameters", ()) if template else ():
        name, choices = (
            parameter["name"],
            parameter["schema"].get("enum") or _CHOICES.get(parameter["name"], ()),
        )
        if parameter["schema"].get("type") == "boolean":
            choices = ("true", "false")
        if parameter["in"] == "query" and name != "consistency":
            for value in projects if name == "project" else choices:
                yield f"{path}?{urlencode(given | {name: value})}"
