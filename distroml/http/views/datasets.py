"""API representations of registered datasets and their tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.http.views.jobs import Timestamp, timestamp, timestamp_or_none
from distroml.model.datasets.dataset import DatasetVersion, Lanes
from distroml.model.datasets.task import DatasetTask, TaskStatus
from distroml.model.datasets.task_jobs import Kind
from distroml.runtime.datasets.order.sizing import lanes_for

if TYPE_CHECKING:  # a node without slots may have no numpy
    from distroml.runtime.datasets.index import Summary


class DatasetView(Struct, frozen=True, kw_only=True):
    """One version of a registered dataset."""

    reference: Annotated[str, Meta(description="name and version to use in a job, such as wiki@3")]
    project: str
    name: str
    version: int
    url: Annotated[str, Meta(description="location of the dataset's files")]
    format: str
    digest: Annotated[str, Meta(description="hash of the contents, independent of their location")]
    index: Annotated[str, Meta(description="name of the file tree that stores the dataset's index")]
    files: int
    chunks: Annotated[
        int, Meta(description="number of chunks, the units of fetching and shuffling")
    ]
    samples: int
    size_bytes: int
    largest_chunk_bytes: int
    skipped: Annotated[int, Meta(description="number of malformed samples skipped")]
    shuffle: bool
    shard_size: int | None
    created_at: Timestamp
    created_by: Annotated[
        str, Meta(description="creator's name; empty if the cluster had no accounts")
    ]
    log_index: int


class FieldView(Struct, frozen=True):
    """The name and type of one field of a dataset's samples."""

    name: str
    type: Annotated[str, Meta(description="human-readable type, such as int64, string or image")]


class FindingView(Struct, frozen=True):
    """A file or sample that was skipped during indexing, with the reason."""

    file: str
    line: Annotated[
        int, Meta(description="line number from 1, or sample number; 0 means the whole file")
    ]
    reason: str


class DatasetDetails(DatasetView, frozen=True, kw_only=True):
    """A dataset version with the fields, classes and warnings from its index."""

    fields: list[FieldView]
    classes: Annotated[
        list[str],
        Meta(description="label names, from image folders or the first ClassLabel"),
    ]
    findings: Annotated[
        list[FindingView], Meta(description="the first problems that caused data to be skipped")
    ]
    warnings: Annotated[
        tuple[str, ...], Meta(description="warnings from the dataset's registration")
    ]
    lanes: Annotated[
        Lanes, Meta(description="parameters of the sample order for a single-worker job")
    ]


class TaskView(Struct, frozen=True, kw_only=True):
    """A task that indexes, verifies or prepares a dataset."""

    job_id: Annotated[
        str, Meta(description="id of the job that runs the task and reports its progress")
    ]
    kind: Kind
    name: Annotated[str, Meta(description="name of the dataset being created or verified")]
    project: str
    url: str
    status: TaskStatus
    dataset: Annotated[
        DatasetView | None, Meta(description="dataset version; null until the task is done")
    ]
    reason: Annotated[str, Meta(description="human-readable outcome; empty while the task runs")]
    notes: Annotated[
        tuple[str, ...], Meta(description="warnings and other notes from the task's job")
    ]
    created_at: Timestamp
    finished_at: Timestamp | None


class DatasetList(Struct, frozen=True, kw_only=True):
    """Dataset versions, sorted by project, name and version, and running or recent tasks, newest first."""

    datasets: list[DatasetView]
    tasks: list[TaskView]


def dataset_view(version: DatasetVersion) -> DatasetView:
    fields: dict[str, Any] = (
        asdict(version) | asdict(version.extent) | {"created_at": timestamp(version.created_at)}
    )
    del fields["extent"]
    return DatasetView(reference=version.reference, **fields)


def dataset_details(version: DatasetVersion, summary: Summary) -> DatasetDetails:
    return DatasetDetails(
        fields=[FieldView(field.name, field.type) for field in summary.fields],
        classes=summary.settings.get("classes")
        or next((list(field.classes) for field in summary.fields if field.classes), []),
        findings=[
            FindingView(finding.file, finding.line, finding.reason) for finding in summary.findings
        ],
        warnings=summary.warnings,
        lanes=lanes_for(version.extent, shuffle=version.shuffle),
        **asdict(dataset_view(version)),
    )


def task_view(task: DatasetTask) -> TaskView:
    return TaskView(
        job_id=task.job_id,
        kind=task.order.kind,
        name=task.order.name,
        project=task.project,
        url=task.order.url,
        status=task.status,
        dataset=dataset_view(task.dataset) if task.dataset else None,
        reason=task.reason,
        notes=task.notes,
        created_at=timestamp(task.created_at),
        finished_at=timestamp_or_none(task.finished_at),
    )
