"""A run in Weights & Biases, through the two requests with which its library keeps one.

That library needs a process for each run, does not say what has arrived, and connects wherever it is redirected to. Lines of a run's
history are sent with their offset, so a batch may be repeated.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Annotated, Final
from urllib.parse import quote

from msgspec import Meta, Struct

from distroml.model import Job, JobStatus
from distroml.runtime.tracking.rows import Row, RowReader
from distroml.runtime.tracking.server import Reply, Server
from distroml.runtime.tracking.sink import Params, Run
from distroml.tracking import Progress, Wandb

USERNAME: Final = "api"
MAX_TAG_CHARACTERS: Final = 64
STEP: Final = "distroml/step"
"""W&B's own ``_step`` must rise with every line, and an evaluation may come after later steps."""
_X_AXIS: Final = {"m": [{"2": "*", "5": 2, "6": [1], "7": []}, {"1": STEP, "6": [], "7": []}]}
"""``define_metric("*", step_metric=STEP)``, as a run's configuration holds it."""
_EXIT_CODES: Final = {JobStatus.COMPLETED: 0, JobStatus.FAILED: 1}
_INTERRUPTED: Final = 255
_UPSERT: Final = """
mutation UpsertBucket($name: String, $project: String, $entity: String, $displayName: String,
                      $groupName: String, $notes: String, $tags: [String!], $config: JSONString) {
  upsertBucket(input: {name: $name, modelName: $project, entityName: $entity, displayName: $displayName,
                       groupName: $groupName, notes: $notes, tags: $tags, config: $config}) {
    bucket { project { name entity { name } } }
  }
}"""


class _Named(Struct):
    name: Annotated[str, Meta(max_length=128)]


class _Project(_Named):
    entity: _Named


class _Bucket(Struct):
    project: _Project


class _Upserted(Struct):
    bucket: _Bucket


class _Data(Struct, rename="camel"):
    upsert_bucket: _Upserted


class _Answer(Struct):
    data: _Data


class WandbSink:
    """See ``Sink``."""

    def __init__(self, job: Job, params: Params, target: Wandb, server: Server) -> None:
        self._job, self._params, self._target, self._server = job, params, target, server

    async def create(self) -> Run:
        project, run_id = await self._upsert(), self._job.run_id
        path = "/".join(quote(one.name, safe="") for one in (project.entity, project))
        site = self._server.url.replace("://api.wandb.", "://wandb.")
        return Run(f"{path}/{run_id}", f"{site}/{path}/runs/{run_id}")

    async def describe(self, progress: Progress) -> None:
        await self._upsert()

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        if not rows:  # without a sign of life, W&B shows the run as crashed
            await self._stream(progress, {})
            return progress.offset
        lines = [self._line(number, row) for number, row in enumerate(rows, progress.offset)]
        newest = dict(reader.newest)
        for row in rows:
            for name, value in row.values.items():
                newest[name] = max(newest.get(name, (-1, value)), (row.step, value))
        summary = lines[-1] | {name: value for name, (_, value) in newest.items()}
        summary[STEP] = max(rows[-1].step, progress.step or 0)
        files = {
            "wandb-history.jsonl": {
                "offset": progress.offset,
                "content": [*map(json.dumps, lines)],
            },
            "wandb-summary.json": {"offset": 0, "content": [json.dumps(summary)]},
        }
        await self._stream(progress, {"files": files})
        return progress.offset + len(lines)

    async def finish(self, progress: Progress) -> None:
        code = _EXIT_CODES.get(self._job.status, _INTERRUPTED)
        await self._stream(progress, {"complete": True, "exitcode": code})

    def _line(self, number: int, row: Row) -> dict[str, float]:
        ran_s = max(0.0, row.at - (self._job.started_at or row.at))
        own = {STEP: row.step, "_step": number, "_timestamp": row.at, "_runtime": ran_s}
        return row.values | own

    async def _upsert(self) -> _Project:
        job, labels = self._job, self._job.labels
        config = {**self._params, "distroml_job_id": job.job_id, "_wandb": _X_AXIS}
        tags = (f"{name}={value}" if value else name for name, value in labels.tags.items())
        variables = {
            "name": job.run_id,
            "project": self._target.project,
            "entity": self._target.entity,
            "displayName": job.name,
            "groupName": labels.group or None,
            "notes": labels.notes or None,
            "tags": [tag[:MAX_TAG_CHARACTERS] for tag in tags],
            "config": json.dumps({name: {"value": value} for name, value in config.items()}),
        }
        body = {"operationName": "UpsertBucket", "query": _UPSERT, "variables": variables}
        answer = await self._server.post("/graphql", body, _Answer)
        return answer.data.upsert_bucket.bucket.project

    async def _stream(self, progress: Progress, body: object) -> None:
        await self._server.post(f"/files/{progress.run}/file_stream", body, Reply)
