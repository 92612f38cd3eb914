"""The fields by which runs are filtered and sorted: metrics, parameters, tags and attributes."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from operator import attrgetter

from msgspec import Struct

from distroml.http.experiments.params import Value, params_of_job
from distroml.http.views.summaries import duration_s, loss_name
from distroml.model import Job
from distroml.runtime.control.messages import MAX_METRIC_NAMES

TIMES = ("created_at", "started_at", "finished_at")
NUMBERS = ("duration_s", "restarts", "workers", "step", "loss")
BARE_NAME = r"[\w./@-]+"
"""The pattern of a field name that needs no quotes."""
_OF_JOB = ("run_id", "job_id", "name", "project", "submitted_by", "outcome", "restarts")
ATTRIBUTES: Mapping[str, Callable[[Run], Value | None]] = {
    **{name: attrgetter(f"job.{name}") for name in (*_OF_JOB, *TIMES)},
    "status": lambda run: run.job.outcome or run.job.status,
    "group": attrgetter("job.labels.group"),
    "notes": attrgetter("job.labels.notes"),
    "duration_s": lambda run: duration_s(run.job),
    "workers": attrgetter("job.spec.resources.workers"),
    "step": attrgetter("step"),
    "loss": lambda run: run.metrics.get(loss_name(run.metrics) or ""),
}
_NOT_IN_RESULTS = frozenset({"lr", "step_time", "throughput", "bytes_sent", "bytes_uncompressed"})
"""Metrics that the step loop records and leaves out of a run's result."""


class Kind(StrEnum):
    """The namespace of a field, such as ``metrics`` in ``metrics.loss``."""

    METRIC = "metrics"
    PARAM = "params"
    TAG = "tags"
    ATTRIBUTE = "attributes"


class Field(Struct, frozen=True):
    """A reference to a field of a run, such as ``metrics.loss``."""

    kind: Kind
    name: str

    @property
    def text(self) -> str:
        """The field in filter syntax, quoted if necessary."""
        if self.kind is Kind.ATTRIBUTE:
            return self.name
        is_bare = re.fullmatch(BARE_NAME, self.name)
        name = self.name if is_bare else in_quotes(self.name, '"')
        return f"{self.kind}.{name}"


STEP = Field(Kind.ATTRIBUTE, "step")
LOSS = Field(Kind.ATTRIBUTE, "loss")


class Run:
    """A searchable run: a job with its latest metrics and step."""

    __slots__ = ("job", "metrics", "step")

    def __init__(self, job: Job, metrics: Mapping[str, float], step: int | None = None) -> None:
        self.job: Job = job
        self.metrics: Mapping[str, float] = metrics
        self.step: int | None = step

    def get(self, field: Field) -> Value | None:
        """Return the value of a field, or None if the run does not have it."""
        match field.kind:
            case Kind.METRIC:
                return self.metrics.get(field.name)
            case Kind.PARAM:
                return param_of(params_of_job(self.job), field.name)
            case Kind.TAG:
                return self.job.labels.tags.get(field.name)
            case Kind.ATTRIBUTE:
                return ATTRIBUTES[field.name](self)


def param_of(params: Mapping[str, Value], name: str) -> Value | None:
    """Look up a parameter, also accepting its path in the spec or its hyphenated command-line spelling."""
    if name in params:
        return params[name]
    short = name.removeprefix("hyperparameters.").removeprefix("resources.")
    return params.get(short.replace("-", "_"))


def in_quotes(text: str, quote: str) -> str:
    """Quote a string, doubling embedded quotes as in SQL."""
    return quote + text.replace(quote, 2 * quote) + quote


def metrics_read_by(fields: Iterable[Field]) -> set[str]:
    """Return the names of the metrics that the fields refer to."""
    return {field.name for field in fields if field.kind is Kind.METRIC or field == LOSS}


def needs_history(job: Job, metrics: Iterable[str]) -> bool:
    """Return whether any of the metrics may exist only in the job's history, which can require a disk read."""
    final = job.result.metrics if job.result else {}
    has_all = 0 < len(final) < MAX_METRIC_NAMES
    missing = [name for name in metrics if name not in final]
    return bool(missing) and not (has_all and _NOT_IN_RESULTS.isdisjoint(missing))
