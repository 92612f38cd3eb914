"""Commands with which nodes and the coordinator report the health of GPUs."""

from __future__ import annotations

from enum import StrEnum

from distroml.model.commands.base import Command


class Finding(StrEnum):
    """The latest observation of a GPU's health."""

    SUSPECT = "suspect"
    CLEARED = "cleared"
    """The GPU passed its probe, or no probe could run."""
    FAULTY = "faulty"
    LOST = "lost"
    """The driver cannot reach the GPU."""


class ReportGpu(Command, frozen=True, gc=False, kw_only=True):
    """Report a finding about a GPU, from which the state machine derives the GPU's state."""

    node: str
    uuid: str
    finding: Finding
    reason: str
    suspect_since: float | None = None
    """For a probe result, the GPU's ``changed_at`` when the probe started. The result is rejected if that has changed.
    """
    job_id: str | None = None
    """For a suspect GPU, the job whose worker failed on it, or None if the driver reported the problem."""


class SettleGpuError(Command, frozen=True, gc=False, kw_only=True):
    """Record the result of probing an incident's GPUs. Unless one was at fault, the incident becomes an ordinary error."""

    job_id: str
    incident: int
    is_fault: bool
    reason: str


GpuHealthCommand = ReportGpu | SettleGpuError
