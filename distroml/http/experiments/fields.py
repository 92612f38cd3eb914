"""What filters and orders can name: a metric, a parameter, a tag or an attribute of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from functools import cached_property
from operator import attrgetter

from msgspec import Struct

from distroml.http.experiments.params import Value, params_of
from distroml.http.views.summaries import duration_s
from distroml.model import Job
from distroml.runtime.control.messages import MAX_METRIC_NAMES

TIMES = ("created_at", "started_at", "finished_at")
NUMBERS = ("duration_s", "restarts")
_OF_JOB = ("run_id", "job_id", "name", "project", "submitted_by", "outcome", "restarts")
ATTRIBUTES: Mapping[str, Callable[[Job], Value | None]] = {
    **{name: attrgetter(name) for name in (*_OF_JOB, *TIMES)},
    "status": lambda job: job.outcome or job.status,
    "group": attrgetter("labels.group"),
    "notes": attrgetter("labels.notes"),
    "duration_s": duration_s,
}
_NOT_IN_RESULTS = frozenset({"lr", "step_time", "throughput", "bytes_sent", "bytes_uncompressed"})
"""Metrics that the step loop records and leaves out of a run's result."""


class Kind(StrEnum):
    """What stands before the dot."""

    METRIC = "metrics"
    PARAM = "params"
    TAG = "tags"
    ATTRIBUTE = "attributes"


class Field(Struct, frozen=True):
    """Such as ``metrics.loss``."""

    kind: Kind
    name: str


class Run:
    """A job with its newest metrics, as a search reads it."""

    def __init__(self, job: Job, metrics: Mapping[str, float]) -> None:
        self.job = job
        self._metrics = metrics

    def get(self, field: Field) -> Value | None:
        """The value of a field; None if the run has no such field."""
        match field.kind:
            case Kind.METRIC:
                return self._metrics.get(field.name)
            case Kind.PARAM:
                return self._params.get(field.name, self._params.get(_short(field.name)))
            case Kind.TAG:
                return self.job.labels.tags.get(field.name)
            case Kind.ATTRIBUTE:
                return ATTRIBUTES[field.name](self.job)

    @cached_property
    def _params(self) -> dict[str, Value]:
        return params_of(self.job.spec, self.job.datasets)


def needs_history(job: Job, metrics: Iterable[str]) -> bool:
    """Whether one of the metrics may be in the job's history only, which can take a read from disk."""
    final = job.result.metrics if job.result else {}
    has_all = 0 < len(final) < MAX_METRIC_NAMES
    return any(name not in final and (name in _NOT_IN_RESULTS or not has_all) for name in metrics)


def _short(name: str) -> str:
    """A parameter may be named as in a specification or on a command line."""
    return name.removeprefix("hyperparameters.").removeprefix("resources.").replace("-", "_")
