"""Inspecting a running job."""

from __future__ import annotations

from distroml.model.commands.base import Requested


class ExecInJob(Requested, frozen=True, gc=False, kw_only=True):
    """Record in the audit trail that a user is about to run a command next to a rank.

    There is no idempotency key, because a replayed request would leave no record. The command line is omitted because
    it may contain a secret.
    """

    job_id: str
    rank: int
