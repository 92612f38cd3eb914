"""Routes to download a backup, record it once the client has verified it, and confirm a restore."""

from __future__ import annotations

import secrets
from contextlib import aclosing
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import Conflict, NotBuilt
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import BYTES_TYPE, Query, Read, require_empty_body
from distroml.http.views.diagnosis import BACKUP_AGE_S
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.http.views.restores import effects_of_confirming
from distroml.model import levels
from distroml.model.backups import LastBackup
from distroml.model.commands.backups import BeginBackup, ConfirmRestore, RecordBackup
from distroml.model.commands.cluster import IdentifyCluster


class BackupQuery(Read, frozen=True, kw_only=True):
    """Query parameters of a backup. A backup is linearizable regardless of ``consistency``."""

    files: Annotated[bool, Meta(description="include the files on the nodes' disks")] = False


class BackupNote(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A backup that the client has written and verified. The values come from its ``backup.json``."""

    at: Annotated[float, Meta(ge=0, le=2**40)]
    index: Annotated[int, Meta(ge=0, le=2**62)]
    with_files: bool


class LastBackupView(Struct, frozen=True, kw_only=True):
    """The newest backup that a client has verified."""

    at: Timestamp
    index: Annotated[int, Meta(description="index of the last log entry in the backup")]
    with_files: bool
    overdue: Annotated[
        bool, Meta(description="whether the backup is so old that 'distroml doctor' warns")
    ]


class BackupState(Struct, frozen=True, kw_only=True):
    """The cluster's record of its most recent backup."""

    recorded: Annotated[
        bool, Meta(description="false if the cluster's level is too old to record backups")
    ]
    last: LastBackupView | None


class UnconfirmedRestoreView(Struct, frozen=True, kw_only=True):
    """A restore that no admin has confirmed yet."""

    at: Timestamp
    backup_at: Timestamp
    effects: Annotated[
        list[str], Meta(description="human-readable effects of confirming the restore")
    ]


class RestoreState(Struct, frozen=True, kw_only=True):
    """The confirmation status of a restore. ``unconfirmed`` is null if no confirmation is pending."""

    unconfirmed: UnconfirmedRestoreView | None


async def get_restore_state(call: Call, query: Read) -> web.StreamResponse:
    """Return whether a restore awaits confirmation, and the effects that confirming it would have."""
    state, view = call.services.state(), None
    if restore := state.unconfirmed_restore:
        effects = effects_of_confirming(state, has_archive=call.services.archive is not None)
        view = UnconfirmedRestoreView(
            at=timestamp(restore.at), backup_at=timestamp(restore.backup_at), effects=list(effects)
        )
    return json_response(RestoreState(unconfirmed=view))


async def confirm_restore(call: Call, query: Query) -> web.StreamResponse:
    """Confirm that the original of a restored cluster is gone.

    The restored cluster then takes over the original's hosts, stores, database, trackers and webhooks. The request has
    no effect if no restore awaits confirmation.
    """
    await require_empty_body(call.request, call.settings)
    await call.services.read_barrier(call.settings.write_timeout_s)
    if call.services.state().unconfirmed_restore:
        await propose_or_raise(call, ConfirmRestore())
    return web.Response(status=204)


async def get_backup_state(call: Call, query: Read) -> web.StreamResponse:
    """Return when the last verified backup was taken, and whether a new one is overdue."""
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
    """Download a backup of the cluster's replicated state as a tar archive.

    The last member of the archive is ``SHA256SUMS``. If it is missing, the download was truncated.
    """
    services = call.services

    async def begin() -> None:
        if levels.knows(services.state().level, BeginBackup):
            if not services.state().uid:  # identifies the cluster in its backups
                identify = IdentifyCluster(uid=secrets.token_hex(8))
                await services.propose(identify, call.settings.write_timeout_s)
            await propose_or_raise(call, BeginBackup(with_files=query.files))
        else:  # backups must also work during an unfinished upgrade
            await services.read_barrier(call.settings.write_timeout_s)

    response = attachment("distroml-backup.tar", None)
    async with aclosing(services.backups.archive(begin, with_files=query.files)) as chunks:
        async for chunk in chunks:
            await begin_stream(call.request, response)
            await send(call, response, chunk)
    return response


async def note_backup(call: Call, query: Query) -> web.StreamResponse:
    """Record that a backup was written and verified, so that the cluster can warn when the next is overdue."""
    note = await body_as(call, BackupNote)
    backup = LastBackup(at=note.at, index=note.index, with_files=note.with_files)
    await propose_or_raise(call, RecordBackup(backup=backup))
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
        summary="Get the time of the last backup",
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
        responses=(ResponseSpec(204, "The backup is recorded, unless a newer one already is"),),
        errors=(Conflict, NotBuilt),
        proposes=True,
    ),
    Route(
        method="GET",
        path="/api/cluster/restore",
        name="getRestoreState",
        summary="Check whether a restore awaits confirmation",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_restore_state,
        query=Read,
        responses=(
            ResponseSpec(
                200, "The restore, and the actions that await its confirmation", RestoreState
            ),
        ),
    ),
    Route(
        method="POST",
        path="/api/cluster/restore/confirm",
        name="confirmRestore",
        summary="Confirm that the original of this restored cluster is gone",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=confirm_restore,
        responses=(ResponseSpec(204, "No restore awaits confirmation any longer"),),
        proposes=True,
    ),
)
