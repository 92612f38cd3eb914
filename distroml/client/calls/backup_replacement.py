"""Moving a downloaded backup to its destination without overwriting a more complete one.

The functions here do blocking file I/O.
"""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import NamedTuple

from distroml.common.files import replace_durably, sync_directory
from distroml.errors import StoreError
from distroml.model import CheckpointStatus
from distroml.model.backup_file import Missing, Outline, outline, read


class Loss(NamedTuple):
    """The reason why replacing an old backup with a new one would lose data."""

    reason: str
    """A clause that completes the sentence "The new backup ..."."""
    is_failure: bool
    """Whether the loss cannot be intentional, so that the new backup should be rejected.

    If false, the new backup is the requested one, but the old one is still worth keeping.
    """


class Placement(NamedTuple):
    """The final paths of the new and previous backups, and the reason if both were kept."""

    path: Path
    previous: Path | None
    loss: Loss | None


def publish(fetched: Path, target: Path) -> Placement:
    """Move a verified backup to ``target``, preserving an existing backup that contains more.

    If both are kept, either the new one gets the suffix ``.rejected`` or the old one gets ``.previous``.
    """
    fetched.chmod(0o600)
    path, previous, loss = target, None, _loss(fetched, target)
    if loss and loss.is_failure and _is_intact(target):
        path = _vacated(Path(f"{target}.rejected"), fetched)
    elif loss:
        previous = _vacated(Path(f"{target}.previous"), target)
        _keep(target, previous, draft=Path(f"{fetched}.link"))
    replace_durably(fetched, path)
    return Placement(path, previous, loss)


def _loss(new: Path, old: Path) -> Loss | None:
    try:
        if old.exists() and (before := outline(old)) and (after := outline(new)):
            return _loss_by(after, before)
    except StoreError as error:
        return Loss(f"cannot be compared with it ({error.detail.rstrip('.')})", False)
    return None


def _is_intact(path: Path) -> bool:
    try:
        read(path)
    except StoreError:
        return False
    return True


def _vacated(name: Path, successor: Path) -> Path:
    """Make ``name`` safe to overwrite with ``successor``, and return it.

    A backup at ``name`` is moved to a numbered name if it contains something that ``successor`` does not.
    """
    if _loss(successor, name):
        numbered = (Path(f"{name}.{number}") for number in itertools.count(1))
        name.rename(next(path for path in numbered if not path.exists()))
    return name


def _keep(backup: Path, name: Path, *, draft: Path) -> None:
    """Hard-link ``backup`` as ``name``, so that a file exists at its original path at all times.

    The link is created at the temporary path ``draft``. Without hard links, the backup is renamed instead.
    """
    try:
        draft.hardlink_to(backup)
    except OSError:  # not every file system has hard links
        draft = backup
    draft.replace(name)
    sync_directory(name.parent)


def _loss_by(new: Outline, old: Outline) -> Loss | None:
    """Return what would be lost by replacing ``old`` with ``new``, or ``None``.

    Data that the cluster replaced or deleted in normal operation does not count.
    """
    now, then = new.header, old.header
    if _is_of_another_cluster(new, old):
        return Loss("is of another cluster, or of one that has lost its state", True)
    if then.with_files and _lacks_more(new.missing, old.missing):
        return Loss("lacks files that were not missing before", True)
    if now.timeline != then.timeline:
        return Loss("has another history, because of a restore or revival", False)
    if now.index < then.index:
        return Loss("has an older state", True)
    if then.with_files and not now.with_files:
        return Loss("was made without --files", False)
    if then.with_files and any(
        status is CheckpointStatus.CORRUPT
        and old.checkpoints.get(name) is CheckpointStatus.COMMITTED
        for name, status in new.checkpoints.items()
    ):
        return Loss("lacks a checkpoint that was found corrupt or lost since", False)
    if then.jobs and not now.jobs:
        return Loss("has no jobs", False)
    if not old.uid and old.job_ids and old.job_ids.isdisjoint(new.job_ids):
        return Loss("has none of the same jobs", False)
    return None


def _is_of_another_cluster(new: Outline, old: Outline) -> bool:
    if old.uid:
        return new.uid != old.uid
    # Earlier releases gave most clusters no uid. Only a restore changes a cluster's name.
    now, then = new.header, old.header
    return now.timeline == then.timeline and now.cluster_id != then.cluster_id


def _lacks_more(new: Missing, old: Missing) -> bool:
    return new.count > old.count or not new.subjects <= old.subjects
