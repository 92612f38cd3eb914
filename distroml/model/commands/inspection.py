"""Inspecting a running job."""

from __future__ import annotations

from distroml.model.commands.base import Requested


class ExecInJob(Requested, frozen=True, gc=False, kw_only=True):
    """Somebody is about to run a command beside a rank. It changes nothing, and is in the log for the audit trail.

    It has no idempotency key, since a replayed request leaves no record. Nor has it the command, which may hold a secret.
    """

    job_id: str
    rank: int
