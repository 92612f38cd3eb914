"""Handlers that record backups and confirm a restore."""

from __future__ import annotations

import contextlib
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers import pausing
from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.state import ClusterState
from distroml.model import Event
from distroml.model.commands.backups import BeginBackup, ConfirmRestore, RecordBackup
from distroml.model.commands.pausing import ResumeJob


def _begin(state: ClusterState, context: Context, command: BeginBackup) -> Change:
    return Change(replace(state, files_read_at=context.at) if command.with_files else state)


def _record(state: ClusterState, context: Context, command: RecordBackup) -> Change:
    backup, last = command.backup, state.last_backup
    if backup.index >= context.index:
        raise Refused(
            "conflict", f"The log has no entry {backup.index} yet: that is no backup of it."
        )
    if last is not None and last.index > backup.index:
        return Change(state)
    return Change(replace(state, last_backup=replace(backup, at=min(backup.at, context.at))))


def _confirm(state: ClusterState, context: Context, command: ConfirmRestore) -> Change:
    paused = state.unconfirmed_restore.paused if state.unconfirmed_restore else ()
    events: tuple[Event, ...] = ()
    for job_id in paused:
        with contextlib.suppress(Refused):  # it was cancelled or removed meanwhile
            resumed = pausing.HANDLERS[ResumeJob](state, context, ResumeJob(job_id=job_id))
            state, events = resumed.state, events + resumed.events
    return Change(replace(state, unconfirmed_restore=None), events)


HANDLERS: Final[Handlers] = {BeginBackup: _begin, RecordBackup: _record, ConfirmRestore: _confirm}
