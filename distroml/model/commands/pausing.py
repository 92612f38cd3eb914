"""A run gives up its slots and resumes later: on request, or by a decision of the coordinator."""

from __future__ import annotations

from distroml.model import Preemption
from distroml.model.commands.base import Command, Write


class PauseJob(Write, frozen=True, gc=False, kw_only=True):
    """Have a job save its state, free its slots and wait for ``ResumeJob``."""

    job_id: str


class ResumeJob(Write, frozen=True, gc=False, kw_only=True):
    """Put a paused job back at its place in the queue."""

    job_id: str


class PreemptRun(Command, frozen=True, gc=False, kw_only=True):
    """Have a run save its state, free its slots and go back to its place in the queue."""

    job_id: str
    generation: int
    preemption: Preemption


class ReleaseSlots(Command, frozen=True, gc=False, kw_only=True):
    """A run that was paused or preempted has saved what it could: its generation is over."""

    job_id: str
    generation: int
    step: int
    ran_s: float
    kept: str
    """What it will resume from, in words."""


class ClaimSlots(Command, frozen=True, gc=False, kw_only=True):
    """Others have had to wait for a QUEUED job beside free slots: it keeps its turn until it starts."""

    job_id: str


PausingCommand = PauseJob | ResumeJob | PreemptRun | ReleaseSlots | ClaimSlots
