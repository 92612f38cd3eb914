"""Export of a job to Weights & Biases, through the GraphQL and file stream endpoints that its library uses.

The library itself needs a process per run, does not confirm delivery, and follows any redirect. History lines are sent
with their offset, so a batch can safely be sent again.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Annotated, Any, Final
from urllib.parse import quote, unquote

import msgspec
from msgspec import Meta, Struct

from distroml.common.decoders import convert
from distroml.errors import UNDECODABLE
from distroml.model import Job, JobStatus
from distroml.runtime.integrations.trackers.rows import Row, RowReader
from distroml.runtime.integrations.trackers.server import Reply, Server
from distroml.runtime.integrations.trackers.sink import Params, Run
from distroml.spec.tracking import Progress, Wandb

USERNAME: Final = "api"
MAX_TAG_CHARACTERS: Final = 64
STEP: Final = "distroml/step"
"""The metric that holds the training step.

W&B's own ``_step`` must increase with every line, but an evaluation may arrive after later steps.
"""
_X_AXIS: Final = {"m": [{"2": "*", "5": 2, "6": [1], "7": []}, {"1": STEP, "6": [], "7": []}]}
"""The encoding of ``define_metric("*", step_metric=STEP)`` in a run's configuration."""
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
_READ: Final = """
query RunResumeStatus($project: String, $entity: String, $name: String!) {
  model(name: $project, entityName: $entity) { bucket(name: $name, missingOk: true) { config tags } }
}"""
_SENT: Final = "distroml_labels"
"""The configuration key with the job's labels as last sent, to distinguish them from edits made in W&B."""
_SITES: Final = (
    (r"://api\.wandb\.", "://wandb."),
    (r"://(?:api\.)?((?:qa\.)?forge\.coreweave\.com)(?:/api/wandb)?\Z", r"://\1/wandb"),
    (r"://api\.", "://app."),
)
"""Substitutions that turn the API's URL into the web UI's. The first match applies."""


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


class _UpsertResponse(Struct):
    data: _Data


class _Stored(Struct):
    config: str | None = None
    tags: list[str] | None = None


class _Model(Struct):
    bucket: _Stored | None = None


class _ReadData(Struct):
    model: _Model | None = None


class _ReadResponse(Struct):
    data: _ReadData


class _Labels(Struct, rename="camel"):
    """A job's labels, with fields named after the variables of the upsert mutation."""

    group_name: str = ""
    notes: str = ""
    tags: list[str] = []


class WandbSink:
    """A ``Sink`` that exports one job to a run in Weights & Biases."""

    def __init__(self, job: Job, params: Params, target: Wandb, server: Server) -> None:
        self._job, self._params, self._target, self._server = job, params, target, server

    async def create(self) -> Run:
        job, run_id = self._job, self._job.run_id
        values = {**self._params, "distroml_job_id": job.job_id, "_wandb": _X_AXIS}
        config = {name: {"value": value} for name, value in values.items()}
        project = await self._upsert(config, displayName=job.name, **self._changes(_Labels(), []))
        path = "/".join(quote(part.name, safe="") for part in (project.entity, project))
        return Run(f"{path}/{run_id}", f"{site_of(self._server.url)}/{path}/runs/{run_id}")

    async def describe(self, progress: Progress) -> None:
        """Send only the labels that changed, because any value sent overwrites what users have set in W&B."""
        entity, project, name = map(unquote, progress.run.split("/"))
        variables = {"entity": entity, "project": project, "name": name}
        body = {"operationName": "RunResumeStatus", "query": _READ, "variables": variables}
        model = (await self._server.post("/graphql", body, _ReadResponse)).data.model
        if not (stored := model and model.bucket):  # W&B recreates the run, or reports it deleted
            await self.create()
            return
        config = json.loads(stored.config or "{}")
        try:
            sent = convert(config[_SENT]["value"], _Labels)
        except (KeyError, *UNDECODABLE):
            sent = _Labels()
        if changes := self._changes(sent, stored.tags or []):
            await self._upsert(config, **changes)

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        if not rows:  # without heartbeats, W&B shows the run as crashed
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
        metadata = {STEP: row.step, "_step": number, "_timestamp": row.at, "_runtime": ran_s}
        return row.values | metadata

    def _labels(self) -> _Labels:
        labels = self._job.labels
        tags = (f"{name}={value}" if value else name for name, value in labels.tags.items())
        return _Labels(
            labels.group or "", labels.notes or "", sorted(tag[:MAX_TAG_CHARACTERS] for tag in tags)
        )

    def _changes(self, sent: _Labels, present_tags: list[str]) -> dict[str, object]:
        now, before = self._labels(), msgspec.to_builtins(sent)
        changes = {
            name: value for name, value in msgspec.to_builtins(now).items() if value != before[name]
        }
        if "tags" in changes:
            kept = [tag for tag in present_tags if tag in now.tags or tag not in sent.tags]
            changes["tags"] = kept + [tag for tag in now.tags if tag not in (*sent.tags, *kept)]
        return changes

    async def _upsert(self, config: dict[str, Any], **fields: object) -> _Project:
        variables = {
            "name": self._job.run_id,
            "project": self._target.project,
            "entity": self._target.entity,
            "config": json.dumps(config | {_SENT: {"value": msgspec.to_builtins(self._labels())}}),
            **fields,
        }
        body = {"operationName": "UpsertBucket", "query": _UPSERT, "variables": variables}
        response = await self._server.post("/graphql", body, _UpsertResponse)
        return response.data.upsert_bucket.bucket.project

    async def _stream(self, progress: Progress, body: object) -> None:
        await self._server.post(f"/files/{progress.run}/file_stream", body, Reply)


def site_of(api: str) -> str:
    """Return the URL of the W&B web UI that belongs to an API URL."""
    return next((re.sub(old, new, api, count=1) for old, new in _SITES if re.search(old, api)), api)
