"""Commands that register, pin and remove datasets."""

from __future__ import annotations

from msgspec import Struct

from distroml.model.commands.base import Command, Write
from distroml.model.commands.jobs import SubmitJob
from distroml.model.datasets.dataset import Extent, PathPin
from distroml.model.datasets.task_jobs import Order


class StartDatasetTask(SubmitJob, frozen=True, gc=False, kw_only=True):
    """Create a dataset task and queue the job that indexes, verifies or prepares the dataset."""

    order: Order


class Indexed(Struct, frozen=True, gc=False, kw_only=True):
    """The result of indexing a dataset, once the index is durable. The fields are those of ``DatasetVersion``."""

    url: str
    format: str
    digest: str
    index: str
    extent: Extent
    skipped: int = 0


class FinishDatasetTask(Command, frozen=True, gc=False, kw_only=True):
    """Finish a task whose job has completed, and commit its dataset version. Idempotent."""

    job_id: str
    indexed: Indexed | None = None
    """The new version, or None if the task only verified its source."""
    notes: tuple[str, ...] = ()


class FailDatasetTask(Command, frozen=True, gc=False, kw_only=True):
    """Fail a task whose job completed without producing a valid dataset version."""

    job_id: str
    reason: str


class RemoveDataset(Write, frozen=True, gc=False, kw_only=True):
    """Unregister a dataset version without deleting its files."""

    project: str
    name: str
    """The dataset as ``name@version``. The version is optional if there is only one or ``all_versions`` is set."""
    all_versions: bool = False


class OpenDataset(Command, frozen=True, gc=False, kw_only=True):
    """Pin the version that ``reference`` resolves to for the job that opens it. Idempotent."""

    job_id: str
    reference: str


class PinPath(Command, frozen=True, gc=False, kw_only=True):
    """Pin the contents of a dataset that a job opened by path. Idempotent."""

    job_id: str
    path_key: str
    found: PathPin


DatasetCommand = (
    StartDatasetTask | FinishDatasetTask | FailDatasetTask | RemoveDataset | OpenDataset | PinPath
)
