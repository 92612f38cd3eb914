"""Command-line options that select jobs and projects."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any

from cyclopts import Parameter

from distroml.client.transport.target import default_project
from distroml.errors import InvalidRequest
from distroml.model import STOPPED, JobStatus

Switch = Annotated[bool, Parameter(show_default=False)]
Repeated = Annotated[list[str] | None, Parameter(json_list=False)]
Project = Annotated[str | None, Parameter(help="name of the project; default: DISTROML_PROJECT")]


def chosen_project(option: str | None) -> str | None:
    """Return the value of ``--project``, falling back to ``DISTROML_PROJECT``."""
    return default_project() if option is None else option


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class JobFilter:
    """Options that filter a list of jobs.

    Args:
        status: only jobs in this state, such as FAILED, or in any of a comma-separated list.
        name: only jobs with this name; * matches any text.
        project: only jobs of this project; default: DISTROML_PROJECT.
        group: only jobs of this group.
        tag: only jobs with this tag, as NAME or NAME=VALUE; may be repeated.
    """

    status: str | None = None
    name: str | None = None
    project: str | None = None
    group: str | None = None
    tag: Repeated = None

    def keywords(self) -> dict[str, Any]:
        """Validate the filters and return them as keyword arguments for the client."""
        status, known = self.status and self.status.upper(), (*JobStatus, STOPPED)
        if status is not None and not all(part.strip() in known for part in status.split(",")):
            raise InvalidRequest(
                f"--status must be one of: {', '.join(known)}; not {self.status!r}.",
                field="--status",
            )
        return {
            "status": status,
            "name": self.name,
            "project": chosen_project(self.project),
            "group": self.group,
            "tags": self.tag or (),
        }


EVERY_JOB = JobFilter()


def check_limit(limit: int, most: int) -> None:
    """Raise ``InvalidRequest`` unless ``--limit`` is between 1 and ``most``."""
    if not 1 <= limit <= most:
        raise InvalidRequest(f"--limit must be 1 to {most}, not {limit}.", field="--limit")
