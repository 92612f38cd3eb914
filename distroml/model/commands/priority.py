"""The command that changes a job's priority."""

from __future__ import annotations

from distroml.model.commands.base import Write


class SetPriority(Write, frozen=True, gc=False, kw_only=True):
    """Replace ``priority`` in the specification of a job that has not ended."""

    job_id: str
    priority: int
