"""Commands that pause, preempt and resume runs."""

from __future__ import annotations

from distroml.model import Preemption
from distroml.model.commands.base import Command, Write


class PauseJob(Write, frozen=True, gc=False, kw_only=True):
    """Have a job save its state, free its slots and wait for ``ResumeJob``."""

    job_id: str


class ResumeJob(Write, frozen=True, gc=False, kw_only=True):
    """Return a paused job to its position in the queue."""

    job_id: str


class PreemptRun(Command, frozen=True, gc=False, kw_only=True):
    """Make a run save its state, free its slots and return to its position in the queue."""

    job_id: str
    generation: int
    preemption: Preemption


class ReleaseSlots(Command, frozen=True, gc=False, kw_only=True):
    """End the generation of a paused or preempted run that has saved what it could, and free its slots."""

    job_id: str
    generation: int
    step: int
    ran_s: float
    kept: str
    """A human-readable description of what the run will resume from."""


class ClaimSlots(Command, frozen=True, gc=False, kw_only=True):
    """Reserve the next free slots for a QUEUED job until it starts.

    This is proposed once other jobs have waited behind it while slots were free.
    """

    job_id: str


PausingCommand = PauseJob | ResumeJob | PreemptRun | ReleaseSlots | ClaimSlots
