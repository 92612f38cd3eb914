"""Filters that select jobs for listing or purging."""

from __future__ import annotations

from fnmatch import fnmatchcase

from msgspec import Struct

from distroml.model import Job


class Selection(Struct, frozen=True, gc=False, kw_only=True):
    """A filter that matches the jobs which meet all of its conditions. The defaults match every job."""

    statuses: tuple[str, ...] = ()
    """Statuses or outcomes."""
    name: str | None = None
    """A name pattern, in which ``*`` matches any string and ``?`` one character."""
    projects: tuple[str, ...] | None = None
    group: str | None = None
    tags: tuple[tuple[str, str | None], ...] = ()
    """Required tags as ``(name, value)`` pairs. The value None matches any value."""

    def matches(self, job: Job) -> bool:
        return (
            (not self.statuses or job.status in self.statuses or job.outcome in self.statuses)
            and (self.projects is None or job.project in self.projects)
            and (self.name is None or fnmatchcase(job.name, self.name.replace("[", "[[]")))
            and (self.group is None or job.labels.group == self.group)
            and (not self.tags or self._has_tags(job.labels.tags))
        )

    def _has_tags(self, tags: dict[str, str]) -> bool:
        return all(name in tags and value in (None, tags[name]) for name, value in self.tags)
