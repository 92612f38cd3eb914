"""Tells the versions of a file apart, keeps an old one, and puts it back. Every policy that holds a file does so here."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import zlib
from typing import NamedTuple

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAX_COPIED_BYTES = 64 * 2**20
"""The largest file that is copied where no hard link to it can be made."""
DIGESTED_BYTES = 16 * 1024
"""How much of each end of a file is in its digest, which shows a write within one tick of the file system's clock."""
FILE, LINK, DIRECTORY, SPECIAL = range(4)
UNREAD = -1
"""The digest of a file that was not read."""
NO_ROOM = (errno.ENOSPC, errno.EDQUOT)
ROOM_FACTOR = 4
"""How many times the size of its old versions a process leaves free. The script may be deleting them to make room."""
_BLOCK_BYTES, _PAGE_BYTES = 2**20, 4096


class Stamp(NamedTuple):
    """What identifies one version of a file. None stands for a path at which there is nothing."""

    kind: int
    size: int
    modified_ns: int
    digest: int
    inode: int
    time_to_restore_ns: int = 0
    """The time of a directory that is removed. It does not tell versions apart, but scripts sort their saves by it."""


A_DIRECTORY = Stamp(DIRECTORY, 0, 0, 0, 0)


def stamp_of(path: str) -> Stamp | None:
    """Return the stamp of what is at ``path``, without following a link."""
    try:
        status = os.lstat(path)
        if stat.S_ISLNK(status.st_mode):
            return stamp_of_link(os.readlink(path))
    except OSError:
        return None
    return A_DIRECTORY if stat.S_ISDIR(status.st_mode) else stamp_from(status, path)


def stamp_from(status: os.stat_result, readable: str = "") -> Stamp:
    """Return the stamp of a file with this status. It has a digest if the file can be read at the path ``readable``."""
    size, digest = status.st_size, UNREAD if status.st_size else 0
    if not stat.S_ISREG(status.st_mode):
        return Stamp(SPECIAL, 0, 0, 0, status.st_ino)
    if readable and size:
        with contextlib.suppress(OSError), open(readable, "rb", 0) as file:
            end = os.pread(
                file.fileno(), DIGESTED_BYTES, max(DIGESTED_BYTES, size - DIGESTED_BYTES)
            )
            digest = zlib.crc32(end, zlib.crc32(file.read(DIGESTED_BYTES)))
    return Stamp(FILE, size, status.st_mtime_ns, digest, status.st_ino)


def stamp_of_link(target: str) -> Stamp:
    return Stamp(LINK, len(target), 0, zlib.crc32(os.fsencode(target)), 0)


def decoded(value: Any) -> Stamp | None:
    """Return the stamp that JSON has made a list of."""
    return None if value is None else Stamp(*value)


def is_same(one: Stamp | None, other: Stamp | None) -> bool:
    """Return whether two stamps are of one version. A copy that has kept its time counts as that version."""
    if one is None or other is None:
        return one is other
    return one[:3] == other[:3] and (
        one.digest == other.digest or UNREAD in (one.digest, other.digest)
    )


def keep(
    path: str, target: str, *, is_rewritten: bool = False, max_bytes: int = MAX_COPIED_BYTES
) -> None:
    """Make ``target`` a hard link to the file ``path``, or else a copy, which is whole if it exists.

    Args:
        is_rewritten: the file's contents are about to change, so a link will not do.

    Raises:
        OSError: there is no room, or it needs a copy of more than ``max_bytes``.
    """
    os.makedirs(os.path.dirname(target), exist_ok=True)
    if not is_rewritten:
        try:
            return os.link(path, target, follow_symlinks=False)
        except OSError as error:  # another mount, or a file system without hard links
            if error.errno in (*NO_ROOM, errno.EEXIST, errno.ENOENT):
                raise
    if os.lstat(path).st_size > max_bytes:
        raise OSError(errno.EFBIG, "it is too large to be copied", path)
    return copy(path, target)


def is_too_large(error: OSError) -> bool:
    """Return whether ``keep`` has failed since the file could be neither linked nor copied."""
    return error.errno == errno.EFBIG


def copy(path: str, target: str) -> None:
    """Replace ``target`` with a copy of ``path``, at once."""
    partial = scratch_beside(target)
    try:
        shutil.copy2(path, partial, follow_symlinks=False)
        os.replace(partial, target)
    finally:
        with contextlib.suppress(OSError):
            os.unlink(partial)


def swap_for_empty(path: str, target: str, old: os.stat_result) -> None:
    """Keep the file ``path`` as ``target``, and leave an empty one, which the script can overwrite without harm to it."""
    try:
        keep(path, target, max_bytes=0)
    except OSError as error:
        if not is_too_large(error):
            raise
        os.rename(path, target)
        create_like(path, old)
    else:
        create_like(empty := scratch_beside(target), old)
        os.replace(empty, path)


def put_back(source: str, path: str, *, keeps_inode: bool) -> None:
    """Give ``path`` the kept version ``source``.

    Args:
        keeps_inode: write into the present file, which processes may have open. ``is_mix`` recognizes what an interruption leaves.
    """
    os.makedirs(os.path.dirname(path), exist_ok=True)
    if keeps_inode:
        with open(source, "rb") as old, open(path, "r+b") as file:  # it may be mapped
            shutil.copyfileobj(old, file)
            file.truncate()
        with contextlib.suppress(PermissionError):  # only its owner may
            shutil.copystat(source, path)
        return
    second = scratch_beside(source)  # the version may have had several names
    try:
        os.link(source, second, follow_symlinks=False)
    except OSError:
        second = source
    try:
        os.replace(second, path)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        copy(source, path)


def is_contained(part: str, path: str, offset: int = 0) -> bool:
    """Return whether the file ``path`` has all bytes of the file ``part`` at ``offset``. Links must have the same target."""
    try:
        kept, status = os.lstat(part), os.lstat(path)
        if not (stat.S_ISREG(kept.st_mode) and stat.S_ISREG(status.st_mode)):
            return os.readlink(part) == os.readlink(path)
        if offset + kept.st_size > status.st_size:
            return False
        with open(part, "rb") as one, open(path, "rb") as other:
            other.seek(offset)
            blocks = iter(lambda: one.read(_BLOCK_BYTES), b"")
            return all(block == other.read(len(block)) for block in blocks)
    except OSError:
        return False


def is_mix(path: str, source: str, replaced: str) -> bool:
    """Return whether ``path`` has only what ``put_back`` leaves when it writes ``source`` over a copy of ``replaced``."""
    try:
        with open(path, "rb") as file, open(source, "rb") as new, open(
            replaced or os.devnull, "rb"
        ) as old:
            for page in iter(lambda: file.read(_PAGE_BYTES), b""):
                written, before = new.read(_PAGE_BYTES), old.read(_PAGE_BYTES)
                if not (
                    written.startswith(page) or page in (before, written + before[len(written) :])
                ):
                    return False
    except OSError:
        return False
    return True


def scratch_beside(path: str) -> str:
    return os.path.join(os.path.dirname(path), f".distroml-{os.urandom(6).hex()}")


def create_like(path: str, old: os.stat_result) -> None:
    with contextlib.suppress(OSError), open(path, "xb") as file:
        os.fchmod(file.fileno(), stat.S_IMODE(old.st_mode))
        os.fchown(file.fileno(), -1, old.st_gid)
