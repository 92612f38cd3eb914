"""Descriptions of the external effects of confirming a restore."""

from __future__ import annotations

from collections.abc import Iterator

from distroml.common.text.quantities import counted, first_of
from distroml.consensus.state import ClusterState
from distroml.spec.store_urls import LOCAL

MAX_NAMED = 10


def effects_of_confirming(state: ClusterState, *, has_archive: bool) -> Iterator[str]:
    """Yield a description of each action that a restored cluster will take once the restore is confirmed."""
    if state.unconfirmed_restore and (unread := state.unconfirmed_restore.unread_stores):
        yield (
            f"Saves from after the backup may be DELETED in {first_of(unread, MAX_NAMED)}, which the restore could not read. "
            "To keep them, do not confirm: restore again once they can be read."
        )
    for name, pool in state.pools.items():
        yield (
            f"Pool {name} takes over its {counted(len(pool.hosts), 'known host')} and all others that the provider "
            "lists for it, terminates those that it does not need, and creates new ones."
        )
    stores = {job.spec.checkpointing.store for job in state.jobs.values()} - {LOCAL}
    if stores:
        yield (
            "Retired checkpoints, replaced files and unfinished uploads of this cluster's jobs are deleted in "
            f"{first_of(sorted(stores), MAX_NAMED)}."
        )
    deletions = [
        name
        for name, leftover in state.leftovers.items()
        if leftover.deletion and leftover.store != LOCAL
    ]
    if deletions:
        yield f"Files of removed jobs are deleted in shared stores, as was asked for: {first_of(deletions, MAX_NAMED)}."
    if state.unconfirmed_restore and (paused := state.unconfirmed_restore.paused):
        yield f"Preparations of datasets resume, and overwrite their files: {first_of(paused, MAX_NAMED)}."
    if waiting := sum(len(outbox.pending) for outbox in state.notifications.outboxes.values()):
        yield f"Webhooks get {counted(waiting, 'waiting notification')}."
    if tracked := sum(
        any(not tracker.status.is_terminal for tracker in job.trackers.values())
        for job in state.jobs.values()
    ):
        yield f"Experiment trackers get the metrics and status of {counted(tracked, 'job')}."
    if has_archive:
        yield "The archive in PostgreSQL is written, and lists the runs from after the backup as forgotten."
