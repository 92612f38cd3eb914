"""Creates audit trail records for the commands that users request.

Project and target come from fields with conventional names, so a new command needs nothing here.
No other field is copied: it might hold a secret.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from distroml.consensus.audit import OK, REMOVED, AuditRecord
from distroml.consensus.state import ClusterState
from distroml.model.accounts import ALL_PROJECTS
from distroml.model.commands import Entry, Outcome, Requested, SetNodeStatus
from distroml.model.commands.datasets import StartDatasetTask
from distroml.model.commands.gpus import SetGpuState
from distroml.model.levels import Feature

MAX_NAMED_JOBS: Final = 5
MAX_TEXT_CHARACTERS: Final = 200

_TARGET_FIELDS: Final = ("token_id", "webhook_id", "job_id", "name", "group", "level")


def audited(
    before: ClusterState, after: ClusterState, entry: Entry, outcome: Outcome
) -> ClusterState:
    """Return ``after`` with the audit trail records for ``entry``.

    ``before`` and ``after`` are the states around the entry. Only commands with an author are recorded, and replayed
    requests are not.
    """
    command = entry.command
    if not isinstance(command, Requested) or command.by is None:
        return after
    if outcome.replayed or before.level < Feature.AUDIT_LOG:
        return after
    audit = after.audit
    for project, target in _targets(before, command, outcome).items():
        record = AuditRecord(
            number=audit.written + 1,
            index=outcome.index,
            at=entry.at,
            who=command.by.name[:MAX_TEXT_CHARACTERS],
            token_id=command.by.token_id,
            address=command.by.address[:MAX_TEXT_CHARACTERS],
            action=_action(command),
            project=project[:MAX_TEXT_CHARACTERS],
            target=target[:MAX_TEXT_CHARACTERS],
            outcome=outcome.error or OK,
        )
        exists = project in ("", ALL_PROJECTS) or after.project(project) is not None
        audit = audit.with_record(project if exists else REMOVED, record)
    return replace(after, audit=audit)


def _action(command: Requested) -> str:
    if isinstance(command, SetNodeStatus) and command.drained is not None:
        return "drain-node" if command.drained else "undrain-node"
    if isinstance(command, SetGpuState) and command.drained is not None:
        return "drain-gpu" if command.drained else "undrain-gpu"
    if isinstance(command, StartDatasetTask):
        return f"{command.order.kind}-dataset"
    return _hyphenated(type(command).__name__)


@functools.cache
def _hyphenated(name: str) -> str:
    return re.sub(r"(?<!^)(?=[A-Z])", "-", name).lower()


def _targets(state: ClusterState, command: Requested, outcome: Outcome) -> dict[str, str]:
    """Return a description of a command's targets for each affected project."""
    by_project: dict[str, list[str]] = {}
    for job_id in outcome.job_ids or getattr(command, "job_ids", ()):
        job = state.jobs.get(job_id) or state.leftovers.get(job_id)
        by_project.setdefault(job.project if job else "", []).append(job_id)
    if by_project:
        return {project: _listed(job_ids) for project, job_ids in by_project.items()}
    return {_project(state, command): _target(command)}


def _target(command: Requested) -> str:
    if isinstance(command, StartDatasetTask):
        return f"{command.order.name} {command.job_id}"
    if isinstance(command, SetGpuState):
        return f"{command.node} {command.uuid}"
    subject = getattr(command, "webhook", command)
    for field in _TARGET_FIELDS:
        if named := getattr(subject, field, None):
            return str(named)
    return ""


def _project(state: ClusterState, command: Requested) -> str:
    if job := state.known_job(getattr(command, "job_id", "")):
        return job.project
    if project := getattr(getattr(command, "spec", command), "project", None):
        return str(getattr(project, "name", project))
    token = state.accounts.tokens.get(getattr(command, "token_id", ""))
    roles = getattr(command, "roles", token.roles if token else {})
    if ALL_PROJECTS in roles:
        return ALL_PROJECTS
    return next(iter(roles)) if len(roles) == 1 else ""


def _listed(job_ids: Sequence[str]) -> str:
    more = len(job_ids) - MAX_NAMED_JOBS
    return " ".join(job_ids[:MAX_NAMED_JOBS]) + (f" and {more} more" if more > 0 else "")
