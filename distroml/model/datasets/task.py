"""Dataset tasks: a request to index, verify or prepare a dataset, with its outcome.

A task outlives its job.
"""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from distroml.model.datasets.dataset import DatasetVersion
from distroml.model.datasets.task_jobs import Order


class TaskStatus(StrEnum):
    """The status of a dataset task. A task is running until the leader has committed its job's results."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"


class DatasetTask(Struct, frozen=True, gc=False, kw_only=True):
    """A task that indexes, verifies or prepares a dataset.

    Only a node can create one, so its order defines what the job may do with the node's credentials.
    """

    job_id: str
    order: Order
    created_at: float
    created_by: str = ""
    status: TaskStatus = TaskStatus.RUNNING
    reason: str = ""
    notes: tuple[str, ...] = ()
    """Additional messages from the job, such as about skipped files."""
    dataset: DatasetVersion | None = None
    """The version that the task registered or verified."""
    finished_at: float | None = None

    @property
    def project(self) -> str:
        return self.order.project

    @property
    def is_running(self) -> bool:
        return self.status is TaskStatus.RUNNING
