"""Which directories of a run in a checkpoint store nobody needs any more. Pure; ``collector`` carries it out.

A directory is needed while the state lists its checkpoint, or another job starts from it. An
unlisted directory is one of:

- **removed** by request from a run that has ended: deleted at once;
- **passed**: below the newest committed step, so it was retired or never completed. Deleted at once:
  the state machine refuses a commit older than the newest one, so its files can never be listed
  again. Should the newest one be corrupt, a later generation may come to this step, with files of
  its own;
- **open**: above the newest committed step of an active run. It may become complete any moment, or the
  run comes to this step again and finds its files there: never touched, even if a corrupt one of
  this step was removed by request;
- **orphaned**: the same for a run that has ended. Its generation is dead and the directory will
  never be complete; it is deleted after a grace period for inspection.

Jobs unknown to the state are ignored, unless their ``leftovers`` are to be deleted. So are the directories of
imported jobs, unless removed by request: another cluster may be using them. Of a restored job, too,
only what was removed or retired goes: the lost cluster may have saved further checkpoints.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import Job
from distroml.model.jobs.leftovers import LEADER
from distroml.runtime.checkpoint.format.manifest import checkpoints_directory
from distroml.spec.store_urls import LOCAL

_DIRECTORY = re.compile(r"ckpt_step_(\d{8,12})\Z")


class Garbage(Struct, frozen=True):
    """A directory to delete, and why."""

    directory: str
    reason: str


def directories_in(listing: Iterable[str], job: Job) -> dict[str, int]:
    """Checkpoint directories of a run, with their steps, from paths of files in its store. Others are left alone."""
    parent = checkpoints_directory(job.job_id, job.run_id) + "/"
    found: dict[str, int] = {}
    for path in listing:
        name = path.removeprefix(parent).partition("/")[0] if path.startswith(parent) else ""
        if (match := _DIRECTORY.match(name)) is not None:
            found[parent + name] = int(match[1])
    return found


def begun_with(state: ClusterState) -> frozenset[str]:
    """Directories that active jobs start from, whichever job wrote them."""
    initial = (one.initial for one in state.jobs.values() if not one.terminal)
    return frozenset(
        name for one in initial if one is not None for name in (one.directory, *one.refers_to)
    )


def cleaner_of(store: str, node: str) -> str:
    """What a node that cleans this store is called in a ``Deletion``."""
    return node if store == LOCAL else LEADER


def deletions_due(state: ClusterState, node: str) -> dict[str, list[str]]:
    """By store: the deleted jobs whose files this node has to delete, those in shared stores if it leads."""
    due: dict[str, list[str]] = {}
    for job_id, one in state.leftovers.items():
        if one.deletion is not None and cleaner_of(one.store, node) in one.deletion.pending:
            due.setdefault(one.store, []).append(job_id)
    return due


def needed(job: Job, begun: frozenset[str]) -> frozenset[str]:
    """Directories of the run that are not to be touched: listed, referred to, or in ``begun_with``."""
    listed = (name for one in job.checkpoints for name in (one.directory, *one.refers_to))
    return begun.union(listed)


def garbage(
    job: Job,
    found: Mapping[str, int],
    held: Collection[str],
    seen_since_s: Mapping[str, float],
    now_s: float,
    *,
    grace_s: float,
) -> tuple[Garbage, ...]:
    """The directories in ``found`` to delete now, by step.

    Args:
        found: directories of the run with their steps, listed before ``job`` was read from an
            up-to-date state.
        held: see ``needed``.
        seen_since_s: when each was first seen, monotonic seconds.
        grace_s: how long orphans stay.
    """
    newest = job.newest_checkpoint()
    gone: list[Garbage] = []
    for directory, step in sorted(found.items(), key=lambda item: item[1]):
        if directory in held:
            continue
        passed = newest is not None and step < newest.step
        if directory in job.removed and (job.terminal or passed):
            gone.append(Garbage(directory, "removed by request"))
        elif job.imported or job.restored:
            continue
        elif newest is not None and passed:
            gone.append(Garbage(directory, f"not kept, and older than step {newest.step}"))
        elif job.terminal and now_s - seen_since_s.get(directory, now_s) >= grace_s:
            gone.append(Garbage(directory, f"never completed, and the job is {job.status}"))
    return tuple(gone)


def has_orphans(job: Job, found: Mapping[str, int], held: Collection[str]) -> bool:
    """Whether there is something that will be garbage once its grace is over."""
    ours = not (job.imported or job.restored)
    return job.terminal and ours and any(name not in held for name in found)
