"""Project quota and policy checks shared by the job handlers."""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.accounting import usage
from distroml.consensus.accounting.inventory import project_bytes
from distroml.consensus.handlers.change import Refused
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, Job, JobStatus
from distroml.model.levels import Feature
from distroml.model.projects import Project, Quota
from distroml.spec import MAX_VARIABLES, JobSpec
from distroml.spec.gpus import VISIBLE_GPUS

_RAISE = "ask an administrator to raise the quota"


def find_project(state: ClusterState, name: str) -> Project:
    """Return the named project, or raise Refused if it does not exist."""
    project = state.project(name)
    if project is None:
        raise Refused(
            "not-found", f"There is no project '{name}'; 'distroml project ls' lists yours."
        )
    return project


def check_submission(state: ClusterState, spec: JobSpec, code_bytes: int) -> None:
    """Refuse a job that its project could never run, or whose code exceeds its storage quota."""
    project = find_project(state, spec.project)
    if project.quota != Quota() and (limit := usage.exceeded(project.quota, usage.least_of(spec))):
        raise Refused(
            "quota-exceeded",
            f"The job could never start: project '{project.name}' has a quota of {limit}. "
            f"{_advice(project.quota, spec)}.",
        )
    policy = project.preemption
    if not spec.preemptible and policy.enabled and not policy.may_opt_out:
        raise Refused(
            "invalid-spec",
            f"preemptible: jobs of project '{project.name}' may not opt out of preemption; leave the field out.",
        )
    if code_bytes and project.quota.stored_bytes is not None and not _has_code(state, spec):
        check_storage(state, project, code_bytes, "The job's code")


def _advice(quota: Quota, spec: JobSpec) -> str:
    if usage.exceeded(quota, usage.of_workers(1, gpus=usage.takes_gpus(spec), jobs=1)):
        return f"Use another project, or {_RAISE}"
    return f"It needs {spec.resources.fewest}; lower resources.workers or resources.min_workers, or {_RAISE}"


def _has_code(state: ClusterState, spec: JobSpec) -> bool:
    # Search newest first: the jobs of a sweep share their code.
    specs = (job.spec for job in reversed(state.jobs.values()))
    return any(other.code == spec.code and other.project == spec.project for other in specs)


def without_unnamed_gpus(state: ClusterState, job: Job) -> Job:
    """Hide all GPUs from a new script that requests none, if its project has a GPU quota.

    Otherwise the script could use GPUs without being counted.
    """
    spec, name = job.spec, VISIBLE_GPUS
    if spec.script is None or spec.names_gpus or spec.resources.gpus_per_worker:
        return job
    if find_project(state, job.project).quota.gpus is None:
        return job
    if len(spec.env) >= MAX_VARIABLES:
        raise Refused(
            "invalid-spec", f"env: a quota of GPUs needs room for {name}; leave out one variable."
        )
    reason = f"{job.reason}; it will see no GPU, since its project has a quota of them and env.{name} names none"
    if state.level >= Feature.GPU_ASSIGNMENT:
        reason += "; ask for them with --gpus-per-worker 1"
    return replace(job, spec=replace(spec, env=spec.env | {name: ""}), reason=reason)


def check_storage(state: ClusterState, project: Project, more_bytes: int, what: str) -> None:
    """Raise Refused if ``more_bytes`` would exceed the storage quota. ``what`` names the data."""
    limit_bytes = project.quota.stored_bytes
    if limit_bytes is None or not more_bytes:
        return
    stored_bytes = project_bytes(state, {project.name})[project.name]
    if stored_bytes + more_bytes > limit_bytes:
        raise Refused(
            "quota-exceeded",
            f"{what} has {more_bytes:,} bytes, and project '{project.name}' stores {stored_bytes:,} of the "
            f"{limit_bytes:,} that it may. {_to_free(state)}, or {_RAISE}.",
        )


def _to_free(state: ClusterState) -> str:
    if state.level < Feature.LEFTOVERS:
        return "Remove jobs or checkpoints"
    return "Remove checkpoints, free those of removed jobs ('distroml checkpoint leftovers')"


def check_ranks(state: ClusterState, job: Job, ranks: int) -> None:
    """Raise Refused if running a job on ``ranks`` ranks would exceed its project's quota.

    The scheduler cannot guarantee this, because it does not see decisions that are still in flight.
    """
    quota, more = find_project(state, job.project).quota, ranks - usage.usage_of(job).slots
    if quota == Quota() or more <= 0:
        return
    own = (
        other
        for other in state.jobs.values()
        if other.status in ADMITTED and other.project == job.project
    )
    used = sum(map(usage.usage_of, own), usage.Usage())
    wanted = usage.of_workers(
        more, gpus=usage.takes_gpus(job.spec), jobs=int(job.status is JobStatus.QUEUED)
    )
    if limit := usage.exceeded(quota, wanted, used):
        raise Refused("quota-exceeded", f"project '{job.project}' has a quota of {limit}")


def charged(state: ClusterState, job: Job, ranks: int) -> ClusterState:
    """Charge a job's start to its project (start-time fair queuing) and return the new state.

    A project's debt is its virtual time relative to the newest start, so an idle project builds up no credit.
    """
    if not state.projects:
        return state
    claims = {name: job_id for name, job_id in state.claims.items() if job_id != job.job_id}
    if job.out_of_turn:
        return replace(state, claims=claims)
    paid = state.start_debts.get(job.project, 0.0)
    debts = {name: debt - paid for name, debt in state.start_debts.items() if debt > paid}
    debts[job.project] = ranks / find_project(state, job.project).weight
    return replace(state, start_debts=debts, claims=claims)
