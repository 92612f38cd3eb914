"""Rules for which of a run's checkpoint directories can be deleted. Pure; ``collector`` deletes.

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
    """Map a run's checkpoint directories to their steps, given file paths; ignore other paths."""
    parent = checkpoints_directory(job.job_id, job.run_id) + "/"
    steps: dict[str, int] = {}
    for path in listing:
        name = path.removeprefix(parent).partition("/")[0] if path.startswith(parent) else ""
        if (match := _DIRECTORY.match(name)) is not None:
            steps[parent + name] = int(match[1])
    return steps


def initial_directories(state: ClusterState) -> frozenset[str]:
    """Return the checkpoint directories that active jobs start from, whichever job wrote them."""
    initial = (job.initial for job in state.jobs.values() if not job.terminal)
    return frozenset(
        name
        for checkpoint in initial
        if checkpoint is not None
        for name in (checkpoint.directory, *checkpoint.refers_to)
    )


def cleaner_of(store: str, node: str) -> str:
    """Return the name that confirms deletions in a store: the node if local, otherwise ``LEADER``."""
    return node if store == LOCAL else LEADER


def deletions_due(state: ClusterState, node: str) -> dict[str, list[str]]:
    """Return, by store, the deleted jobs whose files this node (or the leader) must still delete."""
    due: dict[str, list[str]] = {}
    for job_id, leftover in state.leftovers.items():
        if (
            leftover.deletion is not None
            and cleaner_of(leftover.store, node) in leftover.deletion.pending
        ):
            due.setdefault(leftover.store, []).append(job_id)
    return due


def needed(job: Job, begun: frozenset[str]) -> frozenset[str]:
    """Return the directories that must not be deleted: the job's checkpoints and those they refer to.

    The result includes ``begun``, the directories that active jobs start from (``initial_directories``).
    """
    listed = (
        name
        for checkpoint in job.checkpoints
        for name in (checkpoint.directory, *checkpoint.refers_to)
    )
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
    """Return the checkpoint directories in ``found`` to delete now, in step order.

    Args:
        found: the run's directories with their steps. They must have been listed before ``job`` was read from an
            up-to-date state.
        held: the directories that are still needed; see ``needed``.
        seen_since_s: when each unneeded directory was first seen, in monotonic seconds.
        grace_s: how long a finished run's never-committed checkpoints are retained.
    """
    newest = job.newest_checkpoint()
    to_delete: list[Garbage] = []
    for directory, step in sorted(found.items(), key=lambda item: item[1]):
        if directory in held:
            continue
        passed = newest is not None and step < newest.step
        if directory in job.removed and (job.terminal or passed):
            to_delete.append(Garbage(directory, "removed by request"))
        elif job.imported or job.restored:
            continue
        elif newest is not None and passed:
            to_delete.append(Garbage(directory, f"not kept, and older than step {newest.step}"))
        elif job.terminal and now_s - seen_since_s.get(directory, now_s) >= grace_s:
            to_delete.append(Garbage(directory, f"never completed, and the job is {job.status}"))
    return tuple(to_delete)


def has_orphans(job: Job, found: Mapping[str, int], held: Collection[str]) -> bool:
    """Return whether a finished job has directories that become garbage after the grace period."""
    ours = not (job.imported or job.restored)
    return job.terminal and ours and any(name not in held for name in found)
