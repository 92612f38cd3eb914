"""Resolution and authorization of a job specification's references to jobs, stores, data and code.

Nodes follow these references with their own privileges, so each must stay within what the caller may access. This
module does no I/O.
"""

from __future__ import annotations

from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.errors import InvalidSpec, PermissionDenied
from distroml.model import Job
from distroml.model.accounts import ALL_PROJECTS, Caller, Role
from distroml.model.jobs.leftovers import keeps_code
from distroml.model.jobs.lineage import Link, not_continued
from distroml.runtime.storage.blobs.possession import Sender
from distroml.spec import JobSpec
from distroml.spec.store_urls import (
    LOCAL,
    is_on_disk,
    is_within,
    parse_data_url,
    parse_project_store,
    parse_store,
)

CODE_ROLE = Role.SUBMIT
"""The project role required to download a job's uploaded code or to refer to it by hash.

Code may contain credentials, so readers cannot access it. Submitters could read it anyway, with a job or exec.
"""
MAX_SHOWN = 5
"""The maximum number of matching jobs listed in an error message."""
_STORE = "checkpointing.store"


def with_origin(state: ClusterState, spec: JobSpec) -> tuple[JobSpec, str]:
    """Resolve a job name in ``init_from.job`` to its id, and return the spec and an error message.

    The message is empty if the reference is an id or a unique name in the job's project. It is reported only if the
    state machine rejects the job too, because a retried request must get its original outcome.
    """
    start = spec.init_from
    if start is None or start.job is None:
        return spec, ""
    if (origin := state.known_job(start.job)) is not None:
        if origin.project == spec.project:
            return spec, ""
        return spec, (
            f"init_from.job: job '{start.job}' is in project '{origin.project}', not in '{spec.project}'. "
            "Submit to that project, or export its checkpoint and use init_from.file."
        )
    matches = [
        job for job in state.jobs.values() if job.name == start.job and job.project == spec.project
    ] or _evicted(state, spec.project, start.job)
    if len(matches) == 1:
        return replace(spec, init_from=replace(start, job=matches[0].job_id)), ""
    if not matches:
        return spec, (
            f"init_from.job: no job has the id or name '{start.job}'. GET /api/jobs or 'distroml jobs' lists them."
        )
    return spec, (
        f"init_from.job: {len(matches)} jobs have the name '{start.job}'; give the id of one. The newest: {_newest(matches)}."
    )


def with_predecessors(state: ClusterState, spec: JobSpec) -> tuple[JobSpec, InvalidSpec | None]:
    """Resolve ``after`` and ``continues`` to job ids in the same project, and return the spec and any error.

    The error is returned rather than raised, because a retried request must get its original outcome.
    """
    for field, reference in (("after", spec.after), ("continues", spec.continues)):
        if reference is None:
            continue
        matches = _matching_jobs(state, spec.project, reference)
        if len(matches) != 1:
            return spec, InvalidSpec(
                f"{field}: {_why_none(state, spec, reference, matches)}", field=field
            )
        spec = replace(spec, **{field: matches[0].job_id})
    return spec, None


def _matching_jobs(state: ClusterState, project: str, reference: str) -> list[Job]:
    """Return the project's jobs that match a reference: by id, else by name, else by id prefix.

    The command line uses the same rules. Among jobs with the same name, active ones are preferred, then those that no
    other job continues.
    """
    if (job := state.known_job(reference)) is not None:
        return [job] if job.project == project else []
    project_jobs = [job for job in state.jobs.values() if job.project == project]
    named = [job for job in project_jobs if reference in (job.name, job.run_id)]
    named = named or _evicted(state, project, reference)
    active = [job for job in named if not job.terminal]
    ids = not_continued(
        Link(job.job_id, job.spec.continues, job.spec.script is not None, job.folder is not None)
        for job in sorted(named, key=lambda job: job.submit_index, reverse=True)
    )
    last = [job for job in named if job.job_id in ids]
    return active or last or [job for job in project_jobs if job.job_id.startswith(reference)]


def _evicted(state: ClusterState, project: str, name: str) -> list[Job]:
    """Return the project's evicted jobs with this name. They are considered only if no listed job has it."""
    return [job for job in state.evicted_jobs() if job.name == name and job.project == project]


def _why_none(state: ClusterState, spec: JobSpec, reference: str, matches: list[Job]) -> str:
    """Explain why a reference does not match exactly one job."""
    if matches:
        return f"'{reference}' matches {len(matches)} jobs; give the id of one. The newest: {_newest(matches)}."
    if (other := state.known_job(reference)) is not None:
        return (
            f"job '{reference}' is in project '{other.project}', not in '{spec.project}', and files stay in their "
            "project. Submit to that one."
        )
    return (
        f"no job of project '{spec.project}' has the id, id prefix or name '{reference}'. GET /api/jobs or "
        "'distroml jobs' lists them."
    )


def _newest(jobs: list[Job]) -> str:
    newest = sorted(jobs, key=lambda job: job.submit_index, reverse=True)[:MAX_SHOWN]
    return ", ".join(f"{job.job_id} ({job.outcome or job.status})" for job in newest)


def check_store(caller: Caller, state: ClusterState, spec: JobSpec) -> None:
    """Raise PermissionDenied if the project may not use the spec's checkpoint store. Cluster admins may use any."""
    if spec.checkpointing.store == LOCAL or caller.may(Role.ADMIN, ALL_PROJECTS):
        return
    project, wanted = state.project(spec.project), parse_store(spec.checkpointing.store, _STORE)
    allowed = project.stores if project else ()
    if not any(is_within(wanted, parse_project_store(store, _STORE)) for store in allowed):
        raise PermissionDenied(
            f"{_STORE}: project '{spec.project}' may use {', '.join((LOCAL, *allowed))}. An administrator "
            "of the cluster can give it other stores.",
            field=_STORE,
        )


def check_dataset_url(
    caller: Caller, state: ClusterState, project: str, url: str, field: str
) -> None:
    """Raise PermissionDenied if a dataset URL is outside the project's stores. Cluster admins may use any."""
    if caller.may(Role.ADMIN, ALL_PROJECTS):
        return
    record, wanted = state.project(project), parse_data_url(url, field)
    allowed = [store for store in (record.stores if record else ()) if store != LOCAL]
    # Parse directories as data URLs, so that they are comparable with the dataset's URL.
    stores = (
        (parse_data_url if is_on_disk(store) else parse_project_store)(store, field)
        for store in allowed
    )
    if not any(is_within(wanted, store) for store in stores):
        has = f"may have datasets in {', '.join(allowed)}" if allowed else "has no stores"
        raise PermissionDenied(
            f"{field}: project '{project}' {has}, so {url} is not accessible to it. An administrator of the cluster can "
            "give it other stores, or register the dataset for it.",
            field=field,
        )


def sender_of(caller: Caller, state: ClusterState) -> Sender | None:
    """Describe the stored code that the caller may reuse without uploading it again.

    Return None if the caller may reuse the code of all projects.
    """
    if caller.may(CODE_ROLE, ALL_PROJECTS):
        return None
    projects = frozenset(name for name in caller.roles if caller.may(CODE_ROLE, name))
    specs = (job.spec for job in (*filter(keeps_code, state.evicted_jobs()), *state.jobs.values()))
    code = [spec.code for spec in specs if spec.code is not None and spec.project in projects]
    return Sender(caller.subject, tuple(dict.fromkeys(reversed(code))), projects)
