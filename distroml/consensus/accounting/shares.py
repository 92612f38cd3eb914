"""Fair eviction from the size-limited state tables that projects share.

Entries are evicted from projects that exceed an equal share. Any unused share is divided among the others (max-min
fairness), so a single project may fill a table. All functions are pure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from distroml.consensus.state import ClusterState, KeyRecord
from distroml.model.levels import Feature


def fair_share(sizes: Iterable[int], room: int) -> int:
    """Return the largest per-project size at which all projects together fit into ``room``."""
    ordered = sorted(sizes)
    for position, size in enumerate(ordered):
        part = room // (len(ordered) - position)
        if size > part:
            return part
        room -= size
    return max(ordered, default=0) + room


def over_fair_share(
    sizes: Mapping[str, int], room: int, entries: Iterable[tuple[str, str, int]]
) -> Iterator[str]:
    """Yield the names of the entries to evict from projects that exceed their fair share.

    ``entries`` are (name, project, size) in eviction order. Each such project loses an extra 1% of its share, so that
    not every new entry causes an eviction.
    """
    part = fair_share(sizes.values(), room)
    excess = {name: size - part + part // 100 for name, size in sizes.items() if size > part}
    for name, project, size in entries:
        if excess.get(project, 0) > 0:
            excess[project] -= size
            yield name


def keys_to_forget(state: ClusterState, keys: Mapping[str, KeyRecord], limit: int) -> list[str]:
    """Return the idempotency keys to evict when there are more than ``limit``.

    A key counts against the project of its job.
    """
    if state.level < Feature.SHARED_LIMITS or not state.projects:
        return list(islice(keys, len(keys) - limit))
    jobs = map(state.jobs.get, [record.outcome.job_id or "" for record in keys.values()])
    projects = [job.spec.project if job else "" for job in jobs]
    entries = ((key, project, 1) for key, project in zip(keys, projects, strict=True))
    return list(over_fair_share(Counter(projects), limit - limit // 100, entries))
