"""Backups: a client downloads one, verifies it, and then has the cluster note it."""

from __future__ import annotations

from contextlib import aclosing
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import Conflict, NotBuilt
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, proposed
from distroml.http.server.limits import BYTES_TYPE, Query, Read
from distroml.http.views.diagnosis import BACKUP_AGE_S
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model import levels
from distroml.model.backups import LastBackup
from distroml.model.commands.backups import BeginBackup, RecordBackup


class BackupQuery(Read, frozen=True, kw_only=True):
    """What a backup is to have. It is always linearizable."""

    files: Annotated[bool, Meta(description="the files on the nodes' disks too")] = False


class BackupNote(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A backup that was written and verified, by its ``backup.json``."""

    at: Annotated[float, Meta(ge=0, le=2**40)]
    index: Annotated[int, Meta(ge=0, le=2**62)]
    with_files: bool


class LastBackupView(Struct, frozen=True, kw_only=True):
    """The newest backup that a client has verified."""

    at: Timestamp
    index: Annotated[int, Meta(description="of the last entry of the log that it has")]
    with_files: bool
    overdue: Annotated[bool, Meta(description="so old that 'distroml doctor' warns")]


class BackupState(Struct, frozen=True, kw_only=True):
    """What the cluster knows of its backups."""

    recorded: Annotated[bool, Meta(description="false: the cluster's level does not record them")]
    last: LastBackupView | None


async def get_backup_state(call: Call, query: Read) -> web.StreamResponse:
    """When the last backup was made."""
    state, view = call.services.state(), None
    if last := state.last_backup:
        view = LastBackupView(
            at=timestamp(last.at),
            index=last.index,
            with_files=last.with_files,
            overdue=call.now - last.at > BACKUP_AGE_S,
        )
    return json_response(BackupState(recorded=levels.knows(state.level, RecordBackup), last=view))


async def get_backup(call: Call, query: BackupQuery) -> web.StreamResponse:
    """A tar archive of the replicated state. One that breaks off lacks its last member, SHA256SUMS."""
    services = call.services

    async def begin() -> None:
        if levels.knows(services.state().level, BeginBackup):
            await proposed(call, BeginBackup(with_files=query.files))
        else:  # before an upgrade is finished, a backup is wanted most
            await services.read_barrier(call.settings.write_timeout_s)

    response = attachment("distroml-backup.tar", None)
    async with aclosing(services.backups.archive(begin, with_files=query.files)) as chunks:
        async for chunk in chunks:
            await response.prepare(call.request)
            await send(call, response, chunk)
    return response


async def note_backup(call: Call, query: Query) -> web.StreamResponse:
    """Note a backup, so that its age can be watched."""
    note = await body_as(call, BackupNote)
    backup = LastBackup(at=note.at, index=note.index, with_files=note.with_files)
    await proposed(call, RecordBackup(backup=backup))
    return web.Response(status=204)


ROUTES = (
    Route(
        method="GET",
        path="/api/cluster/backup",
        name="getBackup",
        summary="Download a backup of the cluster",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_backup,
        query=BackupQuery,
        responses=(ResponseSpec(200, "A tar archive", content_type=BYTES_TYPE),),
        proposes=True,
        head=False,
    ),
    Route(
        method="GET",
        path="/api/cluster/backup/state",
        name="getBackupState",
        summary="When the last backup was made",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_backup_state,
        query=Read,
        responses=(ResponseSpec(200, "The last backup", BackupState),),
    ),
    Route(
        method="PUT",
        path="/api/cluster/backup",
        name="noteBackup",
        summary="Record that a backup was written and verified",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=note_backup,
        body=BackupNote,
        responses=(ResponseSpec(204, "It is recorded, unless a newer one is"),),
        errors=(Conflict, NotBuilt),
        proposes=True,
    ),
)
