"""Sandboxes and resource limits for workers, and validation of their connections and messages."""

from __future__ import annotations

import os
import re

import msgspec
from msgspec.structs import replace

from distroml.common.host.limits import ChildGroups
from distroml.model import Job, trees
from distroml.model.projects import Project
from distroml.model.reports import ProgramEnd, ShardFact, WorkerFact
from distroml.runtime.agent.assignment import SupervisorSettings
from distroml.runtime.agent.gpu_access import GpuAccess
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.agent.processes.worker_facts import ProtocolViolation
from distroml.runtime.agent.processes.worker_limits import WorkerLimits, limits_of
from distroml.runtime.agent.processes.worker_server import WorkerLink
from distroml.runtime.checkpoint.format.shard_file import SHARD_FILE
from distroml.runtime.control import messages as control
from distroml.runtime.control.messages import FromWorker, WorkerPlan
from distroml.runtime.workspace.isolation.sandboxes import Sandboxes, host_wide_name
from distroml.runtime.workspace.secrets import secrets_of

MAX_STEP = 10**12 - 1
"""The largest step number that fits in a checkpoint directory's name."""
MAX_REPORTED_BYTES = 32 * 1024
"""The most that one message may add to the node's report, which all projects' workers share."""


class Confinement:
    """Enforcement of workers' resource limits and, if ``sandboxes`` is set, of their isolation."""

    def __init__(self, settings: SupervisorSettings, sandboxes: Sandboxes | None) -> None:
        self._node, self._sandboxes = settings.node, sandboxes
        groups = ChildGroups(f"{host_wide_name(settings.node, settings.data_dir)}-")
        self.limits = WorkerLimits(settings.node, groups)

    def prepare(self, plan: WorkerPlan, project: Project | None) -> WorkerPlan:
        """Create a worker's sandbox and control groups, and return the plan updated with them.

        Raises:
            InvalidSpec: the job cannot run on this node.
            OSError: a directory cannot be made.
        """
        if self._sandboxes is not None:
            secrets_of(plan)  # a sandboxed worker could not diagnose a missing secret
            plan = self._sandboxes.confine(plan)
        limits = limits_of(plan.spec.resources, project)
        return replace(plan, cgroups=self.limits.make(plan.worker, limits))

    def allow_gpus(self, job: Job, access: GpuAccess) -> None:
        """Update which GPU devices a sandboxed job may open.

        Call this before its workers are spawned or learn of a new local peer.
        """
        if self._sandboxes is not None:
            self._sandboxes.gpu_files.allow(job.run_id, access.allowed(job))

    def is_genuine(self, link: WorkerLink, local: LocalWorker) -> bool:
        """Return whether a connection really comes from the worker that it claims to be.

        The connection may arrive before the worker's pid is known.
        """
        if local.group not in (None, link.hello.starter or link.pid):
            return False
        if self._sandboxes is None:  # only the node's user can connect
            return True
        if local.adopted and link.hello.starter and _group_of(link.peer.pid) != local.group:
            return False
        return link.peer.pid == link.pid and (local.adopted or link.peer.uid == local.uid)

    def checked(self, fact: WorkerFact, message: FromWorker) -> FromWorker:
        """Validate a worker's message, and annotate errors caused by its memory limit or sandbox.

        Raises:
            ProtocolViolation: a sandboxed worker sent a message that ``violation`` rejects.
        """
        if self._sandboxes is not None and (problem := violation(message, fact.job_id, self._node)):
            raise ProtocolViolation(problem)
        match message:
            case control.Parked(program_end=ProgramEnd() as end):
                error = self.limits.explain(fact.worker, end.exit_code, end.error)
                return replace(message, program_end=replace(end, error=self._explain(fact, error)))
            case control.Parked():
                return replace(message, reason=self._explain(fact, message.reason))
            case control.Failed(failure=failure) if fact.failure is None:
                error = self.limits.explain(fact.worker, None, failure.error)
                return replace(message, failure=replace(failure, error=error))
            case control.Failed() if fact.failure and message.failure.at == fact.failure.at:
                return replace(message, failure=fact.failure)  # repeated by the forkserver
        return message

    def _explain(self, fact: WorkerFact, error: str) -> str:
        return self._sandboxes.explain(fact.run_id, error) if self._sandboxes else error

    async def close(self) -> None:
        """Release the control groups and sandboxes, after all workers have been killed."""
        await self.limits.close()
        if self._sandboxes is not None:
            self._sandboxes.close()


def _group_of(pid: int) -> int | None:
    try:
        return os.getpgid(pid)
    except ProcessLookupError:
        return None


def violation(message: FromWorker, job_id: str, node: str) -> str:
    """Return why a worker of this job and node may not send the message; empty if it may."""
    reported: object = None
    match message:
        case control.KeepFolder(commit=commit):
            if (commit.job_id, commit.part.node) != (job_id, node):
                return "it commits files of another job or node"
            if not all(map(trees.is_name, (commit.part.tree, commit.base or commit.part.tree))):
                return "it commits something that is not a tree"
        case control.KeepState(part=part) if not trees.is_name(part.tree):
            return "it commits something that is not a tree"
        case control.NeedImagePin():
            return "it asks for an image, which isolated workers cannot have"
        case control.ShardDurable(shard=shard) if not _is_shard(shard):
            return "it reports a file that is not a shard"
        case control.Progress():
            reported = replace(message, metrics=())
        case control.Finished(outcome=outcome):
            reported = replace(outcome, metrics={}, ended_early="")  # truncated later
        case control.Failed() | control.Parked():
            reported = message
    if len(msgspec.msgpack.encode(reported)) > MAX_REPORTED_BYTES:
        return f"it reports more than {MAX_REPORTED_BYTES} bytes at once"
    return ""


def _is_shard(shard: ShardFact) -> bool:
    named = re.fullmatch(SHARD_FILE, shard.file) and re.fullmatch("[0-9a-f]{64}", shard.sha256)
    return bool(named) and 0 <= shard.step <= MAX_STEP and shard.size_bytes > 0
