"""Backups of the whole cluster."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

from distroml.cli.context import Ctx
from distroml.client.calls.backups import BackupDescription, verify_backup
from distroml.common.text.quantities import counted
from distroml.common.text.sizes import size
from distroml.errors import Conflict, InvalidRequest, NotFound, StoreError

NEVER_IN_IT = "the values of secrets, certificates and keys, the nodes' settings, files of deleted jobs, and what is in buckets or databases"


def backup(
    file: Path, /, *, files: bool = False, force: bool = False, verify: bool = False, ctx: Ctx
) -> int:
    """Write a backup of the cluster, or verify one.

    It is a consistent snapshot of all jobs, projects, datasets and accounts. "distroml-node --restore FILE" creates a cluster from it.

    Args:
        file: a tar archive. Keep it private: it contains token hashes, webhook signing keys and all jobs' environment variables.
        files: include the files on the nodes' disks: checkpoints, code, script outputs, dataset indexes, metrics and logs.
        force: overwrite FILE if it exists.
        verify: only read FILE and check all of it; needs no cluster.
    """
    if verify and (files or force):
        raise InvalidRequest("--verify only reads FILE; leave out --files and --force.")
    try:
        if verify:
            made = verify_backup(file)
        else:
            made = ctx.run(lambda client: client.backup(file, files=files, force=force))
    except NotFound:
        raise Conflict(
            "The node that responded is too old to make backups; ask an upgraded one, with --url."
        ) from None
    ctx.show(made, *_lines(file, made))
    if count := made["missing"]["count"]:
        raise StoreError(
            f"{file} can be restored, but is missing files that no node provided ({counted(count, 'case')}). "
            "Restart the nodes that are unavailable, or remove what is lost, and make another one."
        )
    return 0


def _lines(file: Path, made: BackupDescription) -> list[str]:
    at = datetime.fromtimestamp(made["at"]).astimezone()
    with_files = f" and {counted(made['files'], 'file')}" if made["with_files"] else ""
    without = "" if made["with_files"] else "the files on the nodes' disks (--files), "
    lines = [
        f"{file}: verified, {size(made['size_bytes'])}. Cluster '{made['cluster_id']}' as of {at:%Y-%m-%d %H:%M:%S} "
        f"(log index {made['index']}), with {counted(made['jobs'], 'job')}{with_files}.",
        f"Not in it: {without}{NEVER_IN_IT}.",
        *(f"Missing: {reason}" for reason in made["missing"]["reasons"]),
    ]
    if made.get("noted") is False:
        lines.append(
            "The cluster could not record this backup: it is being upgraded, or has no leader."
        )
    return lines
