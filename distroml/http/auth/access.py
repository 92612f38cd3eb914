"""Role-based authorization of routes. This module does no I/O."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.consensus.state import ClusterState
from distroml.errors import PermissionDenied
from distroml.http.handling.table import Access, check_project_role
from distroml.model.accounts import ALL_PROJECTS, Caller, Role

_ROLES = {Access.READ: Role.READ, Access.SUBMIT: Role.SUBMIT, Access.ADMIN: Role.ADMIN}


def is_path_visible(caller: Caller, path: Mapping[str, str], state: ClusterState) -> bool:
    """Return whether the job or project named in the path, if any, exists and is visible to the caller."""
    roles = caller.roles
    if "job_id" in path:
        job = state.known_job(path["job_id"])
        return job is not None and (ALL_PROJECTS in roles or job.spec.project in roles)
    name = path.get("project")
    return name is None or (state.project(name) is not None and caller.may(Role.READ, name))


def authorize(caller: Caller, access: Access, path: Mapping[str, str], state: ClusterState) -> None:
    """Check that the caller's roles grant the access that a route requires.

    A missing job passes this check; the handler reports it as not found.

    Args:
        path: the parameters in the request's path.

    Raises:
        PermissionDenied: the role is too low.
        NotFound: the path names a project of which the caller is no member.
    """
    if access is Access.READ and "job_id" in path:
        return  # a caller who can see a job may read it
    if access is Access.CLUSTER_ADMIN and not caller.may(Role.ADMIN, ALL_PROJECTS):
        raise PermissionDenied(
            "This needs the role 'admin' in all projects; ask an administrator of the cluster."
        )
    role = _ROLES.get(access)
    if role is None:
        return
    if "project" in path:
        check_project_role(caller, role, path["project"], state)
    elif "job_id" in path:
        job = state.jobs.get(path["job_id"]) or state.leftovers.get(path["job_id"])
        if job and not caller.may(role, job.project) and caller.may(Role.READ, job.project):
            check_project_role(caller, role, job.project, state)
    elif not any(granted_role.includes(role) for granted_role in caller.roles.values()):
        raise PermissionDenied(
            f"This needs the role '{role}', which you have in no project; ask an administrator."
        )
