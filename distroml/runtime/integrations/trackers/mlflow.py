"""Export of a job to MLflow through its REST API.

MLflow deduplicates metric points with the same name, step, time and value, so a batch can safely be sent again.
"""

from __future__ import annotations

import json
import math
import re
import zlib
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.model import Job, JobStatus
from distroml.runtime.integrations.trackers.rows import Row, RowReader
from distroml.runtime.integrations.trackers.server import Reply, Server
from distroml.runtime.integrations.trackers.sink import Params, Run, RunDeleted, TrackerError
from distroml.spec.tracking import Mlflow, Progress

MAX_KEY_CHARACTERS: Final = 240
MAX_VALUE_CHARACTERS: Final = 5000
MAX_DELETED_EXPERIMENTS: Final = 50
_PER_REQUEST: Final = {"metrics": 1000, "params": 100, "tags": 100}
_API: Final = "/api/2.0/mlflow/"
_RUN_TAG: Final = "distroml.run_id"
_LABELS_TAG: Final = "distroml.labels"
"""The tag that lists which tags came from the job's labels, as opposed to those that users add in MLflow."""
_STATUSES: Final = {JobStatus.COMPLETED: "FINISHED", JobStatus.FAILED: "FAILED"}
_KEY_PART: Final = re.compile(r"[\w -][\w. :-]*")
_DATABRICKS: Final = re.compile(r"https://[^/]+\.(databricks\.com|azuredatabricks\.net)(/|\Z)")

_Id = Annotated[str, Meta(pattern=r"^[\w-]{1,64}\Z")]


class _Experiment(Struct):
    experiment_id: _Id
    lifecycle_stage: str = "active"


class _Info(_Experiment, kw_only=True):
    run_id: _Id


class _Tag(Struct):
    key: str
    value: str = ""


class _Data(Struct):
    tags: list[_Tag] = []
    params: list[_Tag] = []


class _Run(Struct):
    info: _Info
    data: _Data


class _FoundExperiment(Struct):
    experiment: _Experiment


class _FoundRun(Struct):
    run: _Run


class _FoundRuns(Struct):
    runs: list[_Run] = []


class MlflowSink:
    """A ``Sink`` that exports one job to a run in MLflow."""

    def __init__(self, job: Job, params: Params, target: Mlflow, server: Server) -> None:
        self._job, self._params, self._target, self._server = job, params, target, server

    async def create(self) -> Run:
        experiment = await self._own_experiment()
        existing = await self._search(experiment)
        run_id = (existing[0] if existing else await self._new_run(experiment)).info.run_id
        site = f"{self._server.url}/{'ml' if _DATABRICKS.match(self._server.url) else '#'}"
        return Run(run_id, f"{site}/experiments/{experiment}/runs/{run_id}")

    async def describe(self, progress: Progress) -> None:
        job, run_id = self._job, progress.run
        data = (await self._run(run_id)).data
        labels, present = _labels(job), {tag.key: tag.value for tag in data.tags}
        for key in present.get(_LABELS_TAG, "").split(","):
            if key in present and key not in labels:
                await self._post("runs/delete-tag", run_id=run_id, key=key)
        system_tags = {
            _RUN_TAG: job.run_id,
            _LABELS_TAG: ",".join(labels),
            "distroml.job_id": job.job_id,
            "distroml.project": job.project,
        }
        await self._log(run_id, "tags", _pairs(labels | system_tags))
        known = {param.key for param in data.params}  # MLflow refuses to change one
        new = [pair for pair in _pairs(self._params) if pair["key"] not in known]
        await self._log(run_id, "params", new)

    async def write(self, progress: Progress, rows: Sequence[Row], reader: RowReader) -> int:
        keys = {name: key_of(name) for name in {name for row in rows for name in row.values}}
        metrics = [
            {"key": keys[name], "value": _number(value), "timestamp": _ms(at), "step": step}
            for step, at, values in rows
            for name, value in values.items()
        ]
        await self._log(progress.run, "metrics", metrics)
        return progress.offset + len(metrics)

    async def finish(self, progress: Progress) -> None:
        job, run_id = self._job, progress.run
        # MLflow chooses the ids of runs, so a request of a former leader may have left an empty duplicate.
        for other in await self._search((await self._run(run_id)).info.experiment_id):
            if other.info.run_id != run_id and not other.data.params:
                await self._post("runs/delete", run_id=other.info.run_id)
        end = {
            "distroml.outcome": job.outcome,
            "distroml.reason": job.reason,
            "distroml.restarts": job.restarts,
        }
        await self._log(run_id, "tags", _pairs(end))
        status, at = _STATUSES.get(job.status, "KILLED"), job.finished_at or job.changed_at
        await self._post("runs/update", run_id=run_id, status=status, end_time=_ms(at))

    async def _own_experiment(self) -> str:
        named, project = self._target.experiment, self._job.project
        try:
            return await self._active_experiment(named or project)
        except TrackerError as error:
            if named or "must be an absolute path" not in str(error):
                raise
        return await self._active_experiment(f"/Shared/{project}")  # Databricks needs a path

    async def _active_experiment(self, name: str) -> str:
        """Find or create an experiment and return its id, appending a number to the name if it was deleted.

        A deleted experiment keeps its name but accepts no runs, and restoring it would bring back all of its old runs.
        """
        for number in range(1, MAX_DELETED_EXPERIMENTS + 1):
            experiment = await self._experiment(name if number == 1 else f"{name} ({number})")
            if experiment.lifecycle_stage != "deleted":
                return experiment.experiment_id
        raise TrackerError(
            f"the experiment '{name}' and its successors are deleted; restore one, or remove them with 'mlflow gc'"
        )

    async def _experiment(self, name: str) -> _Experiment:
        if experiment := await self._find_experiment(name):
            return experiment
        try:
            return await self._server.post(f"{_API}experiments/create", {"name": name}, _Experiment)
        except TrackerError as error:  # the jobs of a sweep all try at once
            if not error.wait_s and (experiment := await self._find_experiment(name)):
                return experiment
            raise

    async def _find_experiment(self, name: str) -> _Experiment | None:
        path, query = f"{_API}experiments/get-by-name", {"experiment_name": name}
        try:
            return (await self._server.get(path, query, _FoundExperiment)).experiment
        except TrackerError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise

    async def _new_run(self, experiment: str) -> _Run:
        job = self._job
        body = {
            "experiment_id": experiment,
            "run_name": job.name,
            "start_time": _ms(job.started_at or job.created_at),
            "tags": _pairs({_RUN_TAG: job.run_id}),
        }
        return (await self._server.post(f"{_API}runs/create", body, _FoundRun)).run

    async def _search(self, experiment: str) -> list[_Run]:
        condition = f"tags.`{_RUN_TAG}` = '{self._job.run_id}'"
        body = {"experiment_ids": [experiment], "filter": condition}
        return (await self._server.post(f"{_API}runs/search", body, _FoundRuns)).runs

    async def _run(self, run_id: str) -> _Run:
        run = (await self._server.get(f"{_API}runs/get", {"run_id": run_id}, _FoundRun)).run
        if run.info.lifecycle_stage == "deleted":
            raise RunDeleted(f"its run, or the run's experiment, was deleted at {self._server.url}")
        return run

    async def _log(self, run_id: str, kind: str, items: Sequence[object]) -> None:
        size = _PER_REQUEST[kind]
        for start in range(0, len(items), size):
            await self._post("runs/log-batch", run_id, **{kind: items[start : start + size]})

    async def _post(self, path: str, /, run_id: str, **body: object) -> None:
        try:
            await self._server.post(_API + path, {"run_id": run_id, **body}, Reply)
        except TrackerError as error:
            if error.status == HTTPStatus.BAD_REQUEST and path != "runs/delete":
                await self._run(run_id)  # a 400 may mean that the run was deleted
            raise


def key_of(name: str) -> str:
    """Convert a name to a valid MLflow key, since one invalid key makes MLflow reject the whole batch.

    A changed name gets a checksum suffix to avoid collisions.
    """
    if len(name) <= MAX_KEY_CHARACTERS and all(map(_KEY_PART.fullmatch, name.split("/"))):
        return name
    plain = re.sub(r"\W", "_", name.replace("@", "_at_"))[: MAX_KEY_CHARACTERS - 5]
    return f"{plain}-{zlib.crc32(name.encode()) & 0xFFFF:04x}"


def _labels(job: Job) -> dict[str, str]:
    labels = job.labels
    texts = {
        "mlflow.note.content": labels.notes,
        "mlflow.user": job.submitted_by,
        "distroml.group": labels.group,
    }
    tags = {key_of(name): value for name, value in labels.tags.items()}
    return tags | {key: text for key, text in texts.items() if text}


def _pairs(values: Mapping[str, object]) -> list[dict[str, str]]:
    return [
        {"key": key_of(name), "value": str(value)[:MAX_VALUE_CHARACTERS]}
        for name, value in values.items()
    ]


def _number(value: float) -> float | str:
    """Return a number for protobuf's JSON format, in which NaN and the infinities are strings."""
    return value if math.isfinite(value) else json.dumps(value)


def _ms(at: float) -> int:
    return int(at * 1000)
