"""The implementation of ``--restore FILE``, which creates a cluster from a backup.

The Raft log is written last, so a node that crashes earlier simply restores again. The functions here do blocking I/O.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from distroml.common.files import replacing, sync_directory
from distroml.consensus.state import ClusterState, decode_state
from distroml.errors import ConfigError, StoreError
from distroml.model import backup_file
from distroml.model.backup_file import HISTORY, Backup
from distroml.model.backups import LastBackup, UnconfirmedRestore
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.founding import create_cluster_from_state, format_utc
from distroml.node.disaster_recovery.stopped_log import StoppedLog
from distroml.runtime.storage.stores.file import TEMPORARY_PREFIX

RECEIPT = ".restored"
AGAIN_WITHIN_S = 24 * 3600.0
"""How long restoring the same backup again counts as a retry and is allowed."""

_log = logging.getLogger("distroml.node")


def restore(config: NodeConfig, log: StoppedLog | None) -> None:
    """Create a cluster from the ``--restore`` backup, unless ``log`` shows that this was done.

    Raise ConfigError if the backup or the data directory is unusable, and OSError on I/O errors.
    """
    path = Path(config.settings.restore).expanduser().absolute()
    request = f"--restore {path}"
    if log is not None:
        if (earlier := log.refounding(request)) is None:
            raise _refused(
                f"data_dir {config.data_dir} has the log of a cluster already, so {path} is not restored. Leave out "
                f"--restore to continue with that cluster, or move {config.data_dir / 'raft'} away."
            )
        _log.info("%s was restored on %s, and is not read again", path, format_utc(earlier.at))
        return
    if config.settings.join:
        raise _refused("restore creates a cluster, and join joins one; set one of them.")
    if config.name != (first := min(config.voters)):
        # Otherwise, setting the flag on all nodes would create one cluster per node.
        raise _refused(
            f"A backup is restored on one node, which with these peers is '{first}'. Start this node without --restore, "
            "and it joins that one; or name only this node in --peers."
        )
    try:
        backup = backup_file.read(path)  # verify everything before writing anything
        state = _state_in(backup, path)
        receipt = _check_receipt(path, backup)
        if backup.files:
            _unpack(config, path, backup)
    except StoreError as error:
        raise _refused(error.detail) from None
    header = backup.header
    if header.cluster_id != config.settings.cluster_id:
        _log.warning("cluster '%s' is now '%s'", header.cluster_id, config.settings.cluster_id)
    _leave_receipt(path, receipt)
    has_all_files = header.with_files and not backup.missing.count
    paused = state.unconfirmed_restore.paused if state.unconfirmed_restore else ()
    create_cluster_from_state(
        config,
        replace(
            state,
            last_backup=LastBackup(at=header.at, index=header.index, with_files=has_all_files),
            unconfirmed_restore=UnconfirmedRestore(
                at=time.time(), backup_at=header.at, paused=paused
            ),
        ),
        request=request,
        reason=f"the cluster was restored from its backup of {format_utc(header.at)}",
        as_of=header.at,
        term=header.term,
        timeline=header.timeline,
    )


def _state_in(backup: Backup, path: Path) -> ClusterState:
    try:
        return decode_state(backup.state)
    except ValueError as error:
        raise _refused(f"{path} cannot be restored: {error}.") from None


def _check_receipt(path: Path, backup: Backup) -> str:
    """Return the contents of the marker file that records the restore of this backup.

    Raise ConfigError if an existing marker shows that it was restored more than ``AGAIN_WITHIN_S`` ago. A node that
    still has ``--restore`` set and loses its disk a year later must not create a second cluster, which would fence the
    running one.
    """
    receipt = Path(f"{path}{RECEIPT}")
    text = f"The backup of {format_utc(backup.header.at)} (log index {backup.header.index}) was restored.\n"
    if receipt.is_file() and receipt.read_bytes() == text.encode():
        at = receipt.stat().st_mtime
        if time.time() - at > AGAIN_WITHIN_S:
            raise _refused(
                f"A cluster was created from {path} on {format_utc(at)}. If it is running and only this node has lost its "
                f"directory, leave out --restore and join it. To restore this backup again, delete {receipt}."
            )
    return text


def _leave_receipt(path: Path, text: str) -> None:
    try:
        Path(f"{path}{RECEIPT}").write_text(text)
    except OSError as error:
        _log.warning(
            "%s. Take --restore out of this node's settings, or it restores again if it ever loses its directory.",
            error,
        )


def _unpack(config: NodeConfig, path: Path, backup: Backup) -> None:
    directories: set[Path] = set()

    def take(name: str, chunks: Iterable[bytes]) -> None:
        top, _, rest = name.partition("/")
        root = config.data_dir / HISTORY if top == HISTORY else config.store_dir
        target = root / rest
        if top == HISTORY and target.exists():
            return  # this node was in the lost cluster, and may have later records
        draft = target.with_name(f"{TEMPORARY_PREFIX}restore")
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            with replacing(target, draft), draft.open("wb") as file:
                file.writelines(chunks)
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise _refused(f"{path} cannot be unpacked into {root}: {error}.") from None
        directories.update(root / above for above in Path(rest).parents)
        directories.add(root.parent)

    if backup_file.read(path, take) != backup:
        raise _refused(f"{path} was replaced while it was read; start the node again.")
    for directory in directories:
        sync_directory(directory)


def _refused(why: str) -> ConfigError:
    return ConfigError(why, field="restore")
