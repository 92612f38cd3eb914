"""A task: the order to index, verify or prepare a dataset, and what came of it. It has a job, and outlives that."""

from __future__ import annotations

from enum import StrEnum

from msgspec import Struct

from distroml.model.datasets.dataset import DatasetVersion
from distroml.model.datasets.task_jobs import Order


class TaskStatus(StrEnum):
    """A task runs until the leader has committed what its job found."""

    RUNNING = "running"
    DONE = "done"
    FAILED = "failed"


class DatasetTask(Struct, frozen=True, gc=False, kw_only=True):
    """Only a node makes one, so its order is what the job may do with the node's credentials."""

    job_id: str
    order: Order
    created_at: float
    created_by: str = ""
    status: TaskStatus = TaskStatus.RUNNING
    reason: str = ""
    notes: tuple[str, ...] = ()
    """What its job reports besides, such as files that were skipped."""
    dataset: DatasetVersion | None = None
    """What it has registered or verified."""
    finished_at: float | None = None

    @property
    def project(self) -> str:
        return self.order.project

    @property
    def is_running(self) -> bool:
        return self.status is TaskStatus.RUNNING
