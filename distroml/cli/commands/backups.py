"""The ``distroml backup`` and ``restore`` commands."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path
from typing import Literal

from distroml.cli.context import Ctx, local_time
from distroml.cli.terminal import note, say
from distroml.client import AsyncClient
from distroml.client.calls.backups import BackupDescription, WrittenBackup, verify_backup
from distroml.common.text.quantities import counted
from distroml.common.text.sizes import size
from distroml.errors import Conflict, InvalidRequest, NotFound, StoreError

NEVER_IN_IT = "the values of secrets, certificates and keys, the nodes' settings, and what is in buckets or databases"


def backup(
    file: Path, /, *, files: bool = False, force: bool = False, verify: bool = False, ctx: Ctx
) -> int:
    """Write a backup of the cluster, or verify one.

    It is a consistent snapshot of all jobs, projects, datasets and accounts. "distroml-node --restore FILE" creates a cluster from it.

    Args:
        file: a tar archive. Keep it private: it contains token hashes, webhook signing keys and all jobs' environment variables.
        files: include the files on the nodes' disks: checkpoints, code, script outputs, dataset indexes, metrics and logs.
        force: replace FILE if it exists. If the backup there has something that the new one lacks, both are kept.
        verify: only read FILE and check all of it; needs no cluster.
    """
    if verify and (files or force):
        raise InvalidRequest("--verify only reads FILE; leave out --files and --force.")
    remarks: list[str] = []
    try:
        if verify:
            description = verify_backup(file)
        else:
            description = written = ctx.run(
                lambda client: client.backup(file, files=files, force=force)
            )
            file, remarks = Path(written["path"]), _remarks(file, written)
    except NotFound:
        raise Conflict(
            "The node that responded is too old to make backups; ask an upgraded one, with --url."
        ) from None
    ctx.show(description, *_lines(file, description), *remarks)
    if count := description["missing"]["count"]:
        raise StoreError(
            f"{file} can be restored, but is missing files that no node provided ({counted(count, 'case')}). "
            "Restart the nodes that are unavailable, or remove what is lost, and make another one."
        )
    return 0


def restore(what: Literal["confirm"] | None = None, /, *, yes: bool = False, ctx: Ctx) -> int:
    """Show the actions that await confirmation of a restore, or confirm it.

    After "distroml-node --restore FILE" jobs run, but the cluster leaves pools, old files in shared stores, webhooks,
    trackers and the archive alone, since the original cluster may still use them. Never confirm a drill.

    Args:
        what: "confirm" shows what will happen, and asks whether the original cluster is gone. This cannot be undone.
        yes: confirm without being asked.
    """
    if yes and what is None:
        raise InvalidRequest("--yes belongs to 'distroml restore confirm'.")
    state = ctx.run(AsyncClient.restore_state)
    if (unconfirmed := state["unconfirmed"]) is None:
        ctx.show(state, "No restore awaits a confirmation.")
        return 0
    effects = unconfirmed["effects"] or [
        "Nothing waits yet; pools, shared stores, webhooks and trackers will work as usual."
    ]
    lines = [
        f"This cluster was restored on {local_time(unconfirmed['at'])} from its backup of {local_time(unconfirmed['backup_at'])}.",
        "After 'distroml restore confirm':",
        *(f"- {effect}" for effect in effects),
    ]
    if what is None:
        ctx.show(state, *lines)
        return 0
    for line in lines:
        (note if ctx.json else say)(line)
    if not (yes or _agrees()):
        raise InvalidRequest(
            "The restore is not confirmed. If the original cluster is gone for good, repeat this with --yes."
        )
    ctx.run(AsyncClient.confirm_restore)
    ctx.show({"unconfirmed": None}, "The restore is confirmed.")
    return 0


def _agrees() -> bool:
    """Prompt the user to confirm the restore. Return ``False`` if stdin is not a terminal."""
    if not (sys.stdin and sys.stdin.isatty()):
        return False
    note("Is the original cluster gone for good? Type 'yes' to confirm.")
    return sys.stdin.readline().strip().lower() == "yes"


def _lines(file: Path, description: BackupDescription) -> list[str]:
    """Return the lines that summarize what a backup contains and what it omits."""
    at = datetime.fromtimestamp(description["at"]).astimezone()
    with_files = (
        f" and {counted(description['files'], 'file')}" if description["with_files"] else ""
    )
    without = "" if description["with_files"] else "the files on the nodes' disks (--files), "
    return [
        f"{file}: verified, {size(description['size_bytes'])}. Cluster '{description['cluster_id']}' as of {at:%Y-%m-%d %H:%M:%S} "
        f"(log index {description['index']}), with {counted(description['jobs'], 'job')}{with_files}.",
        f"Not in it: {without}{NEVER_IN_IT}.",
        *(f"Missing: {reason}" for reason in description["missing"]["reasons"]),
        *(
            f"Not in it, and on one node only: {only_copy}"
            for only_copy in description["missing"]["only_copies"]
        ),
    ]


def _remarks(file: Path, written: WrittenBackup) -> list[str]:
    """Return notes on whether the previous backup was kept and the new one was recorded."""
    shortfall, previous = written["shortfall"], written["previous"]
    if shortfall and not previous:
        return [f"{file} is unchanged, since the new backup {shortfall}."]
    lines = (
        [f"The former backup is kept as {previous}, since the new one {shortfall}."]
        if previous
        else []
    )
    if not written["noted"]:
        lines.append(
            "The cluster could not record this backup: it is being upgraded, or has no leader."
        )
    return lines
