"""A directory as a checkpoint store: a file system that all nodes see, or the disk of one.

An NFS client caches names, also those that it has not found. After another host's change it may therefore miss a file,
or answer ESTALE. Opening the folder makes it ask the server, so each call does that and tries again before it gives up.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TypeVar

from distroml.common.files import sync_directory
from distroml.errors import StoreError
from distroml.runtime.storage.stores.interface import (
    ORPHAN_AGE_S,
    Buffer,
    MissingFile,
    Staged,
    Stored,
    WriteAgain,
    check_path,
)
from distroml.runtime.storage.stores.publishing import publish

TEMPORARY_PREFIX = ".tmp-"
HASH_CHUNK_BYTES = 4 * 1024 * 1024
_RETRIES = {errno.ENOENT: 1, errno.ESTALE: 3, errno.ENOTEMPTY: 3}
"""How often a call is repeated after an error that another host's change can cause."""
_STILL_OPEN_PREFIX = ".nfs"
"""How NFS renames a deleted file that a process still has open. It goes away by itself."""

_T = TypeVar("_T")


class FileStore:
    """A checkpoint store in a directory, either on a local disk or on a shared file system.

    Args:
        must_exist: fail instead of creating a missing root directory, which indicates a missing mount.
    """

    def __init__(self, root: str | Path, *, must_exist: bool = False) -> None:
        self.root = Path(root).absolute()
        self._must_exist = must_exist

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        def put(target: Path) -> Stored:
            if not target.exists():
                _make_directory(target.parent)
                temporary = _temporary_in(target.parent)
                try:
                    stored = _write_file(temporary, parts)
                    if publish(temporary, target):
                        return stored
                finally:
                    temporary.unlink(missing_ok=True)
            return _stored_file(target)

        return self._do("write", path, put)

    def guards_names(self, size_bytes: int) -> bool:
        return True

    @contextmanager
    def stage(self, path: str, size_bytes: int) -> Iterator[Staged]:
        def begin(target: Path) -> _StagedFile:
            _make_directory(target.parent)
            return _StagedFile(_temporary_in(target.parent), path, target)

        staged = self._do("write", path, begin)
        try:
            yield staged
        finally:
            staged.close()

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        def read(source: Path) -> bytes:
            with source.open("rb") as file:
                file.seek(offset)
                return file.read() if length is None else file.read(length)

        return self._do("read", path, read)

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        def read(source: Path) -> int:
            count = 0
            with source.open("rb", buffering=0) as file:
                file.seek(offset)
                while count < len(target):
                    step = file.readinto(target[count : count + HASH_CHUNK_BYTES])
                    if not step:
                        break
                    count += step
            return count

        return self._do("read", path, read)

    def size(self, path: str) -> int:
        return self._do("read", path, lambda file: file.stat().st_size)

    def list(self, directory: str) -> list[str]:
        start = self._place(directory) if directory else self._checked_root()
        prefix = f"{directory}/" if directory else ""
        with _store_errors("list", directory):
            return _with_fresh_names(start, lambda top: sorted(_files_in(str(top), prefix)))

    def delete(self, path: str) -> None:
        self._do("delete", path, _delete)

    def put_latest(self, path: str, data: bytes) -> None:
        def put(target: Path) -> None:
            _make_directory(target.parent)
            temporary = _temporary_in(target.parent)
            try:
                _write_file(temporary, [data])
                temporary.replace(target)
                sync_directory(target.parent)
            finally:
                temporary.unlink(missing_ok=True)

        self._do("write", path, put)

    def health(self) -> None:
        probe, taken = (_temporary_in(self._checked_root()) for _ in range(2))
        with _store_errors("write", "."):
            _make_directory(self.root)
            try:
                for first in (True, False):
                    _write_file(probe, [b"probe"])
                    if publish(probe, taken) is not first:
                        raise StoreError(
                            f"The file system of {self.root} lets two writers take the same name.",
                            path=str(self.root),
                        )
                    probe.unlink(missing_ok=True)
            finally:
                probe.unlink(missing_ok=True)
                taken.unlink(missing_ok=True)

    def remove_orphans(self, directory: str, now: float, min_age_s: float = ORPHAN_AGE_S) -> int:
        """Delete crashed writers' temporary files under ``directory``, and return their number.

        Directories that become empty are removed too.

        Args:
            now: Unix seconds.
        """
        removed = 0
        with _store_errors("clean", directory):
            for file in list(self._place(directory).rglob(f"{TEMPORARY_PREFIX}*")):
                with contextlib.suppress(FileNotFoundError):
                    if now - file.stat().st_mtime < min_age_s:
                        continue
                    file.unlink()
                    removed += 1
                with contextlib.suppress(OSError):  # there are other files
                    file.parent.rmdir()
        return removed

    def _do(self, action: str, path: str, call: Callable[[Path], _T]) -> _T:
        target = self._place(path)
        with _store_errors(action, path):
            return _with_fresh_names(target, call)

    def _place(self, path: str) -> Path:
        return self._checked_root().joinpath(*check_path(path).split("/"))

    def _checked_root(self) -> Path:
        # Report a missing file only if the store itself exists; otherwise the checkpoint would
        # count as damaged.
        if self._must_exist and not self.root.is_dir():
            raise StoreError(
                f"The checkpoint store's directory {self.root} does not exist on this node; "
                "mount or create it on every node.",
                path=str(self.root),
            )
        return self.root


class _StagedFile:
    """A temporary file that is written at arbitrary offsets and then published under its final name."""

    def __init__(self, temporary: Path, path: str, target: Path) -> None:
        self._temporary, self._path, self._target = temporary, path, target
        self._file = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o666)

    def write(self, offset: int, data: Buffer) -> None:
        view, at = memoryview(data).cast("B"), offset
        with _store_errors("write", self._path):
            while view:
                count = os.pwrite(self._file, view, at)
                view, at = view[count:], at + count
        # Start writeback now (the pages are dirty, so none is dropped), so ``sync`` has little left
        # to wait for.
        with contextlib.suppress(AttributeError, OSError):
            os.posix_fadvise(self._file, offset, at - offset, os.POSIX_FADV_DONTNEED)

    def sync(self) -> None:
        with _store_errors("write", self._path):
            os.fsync(self._file)

    def publish(self) -> bool:
        with _store_errors("write", self._path):
            return publish(self._temporary, self._target)

    def close(self) -> None:
        """Close the file and remove its temporary name."""
        with _store_errors("write", self._path):
            try:
                os.close(self._file)  # NFS repeats the error of a write here
            finally:
                _with_fresh_names(self._temporary, lambda file: file.unlink(missing_ok=True))


@contextmanager
def _store_errors(action: str, path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise MissingFile(f"The checkpoint store has no file {path!r}.", path=path) from error
    except OSError as error:
        raise (WriteAgain if (action, error.errno) == ("write", errno.ESTALE) else StoreError)(
            f"The checkpoint store cannot {action} {path!r}: {error.strerror or error}.", path=path
        ) from error


def _with_fresh_names(path: Path, call: Callable[[Path], _T]) -> _T:
    """Return the result of ``call``, which is repeated if this host's view of the folders may be out of date."""
    retries = 0
    while True:
        try:
            return call(path)
        except OSError as error:
            if (retries := retries + 1) > _RETRIES.get(error.errno or 0, 0):
                raise
        for folder in path.parents:
            with suppress(OSError):
                os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
                break


def _files_in(folder: str, prefix: str) -> Iterator[str]:
    """Yield the finished files below a folder, without a ``stat`` for each. A failure must not pass for an empty folder."""
    try:
        with os.scandir(folder) as found:
            entries = list(found)
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return
    for entry in entries:
        if entry.is_dir(follow_symlinks=False):
            yield from _files_in(entry.path, f"{prefix}{entry.name}/")
        elif not entry.name.startswith(TEMPORARY_PREFIX) and _is_file(entry):
            yield prefix + entry.name


def _is_file(entry: os.DirEntry[str]) -> bool:
    return os.path.isfile(entry.path) if entry.is_symlink() else entry.is_file()


def _delete(target: Path) -> None:
    if not target.is_dir():
        target.unlink(missing_ok=True)
        return
    is_held = False
    for folder, folders, names in os.walk(target, topdown=False):
        for name in names:
            if name.startswith(_STILL_OPEN_PREFIX):
                with suppress(OSError):
                    Path(folder, name).unlink()
                is_held |= Path(folder, name).exists()
            else:
                Path(folder, name).unlink(missing_ok=True)
        for name in folders:
            # A script's files may include links to directories, which are listed here.
            inner = Path(folder, name)
            with suppress(OSError if is_held else FileNotFoundError):
                inner.unlink() if inner.is_symlink() else inner.rmdir()
    with suppress(OSError if is_held else FileNotFoundError):  # several hosts may delete it at once
        target.rmdir()


def _temporary_in(folder: Path) -> Path:
    """Return a unique temporary path in ``folder`` that ``remove_orphans`` recognizes."""
    return folder / f"{TEMPORARY_PREFIX}{os.getpid()}-{secrets.token_hex(8)}"


def _write_file(path: Path, parts: Sequence[Buffer]) -> Stored:
    digest, size = hashlib.sha256(), 0
    with path.open("xb", buffering=0) as file:
        for part in parts:
            view = memoryview(part).cast("B")
            for begin in range(0, len(view), HASH_CHUNK_BYTES):
                chunk = view[begin : begin + HASH_CHUNK_BYTES]
                digest.update(chunk)
                while chunk:
                    chunk = chunk[file.write(chunk) :]
            size += len(view)
        os.fsync(file.fileno())
    return Stored(size, digest.hexdigest(), created=True)


def _stored_file(path: Path) -> Stored:
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return Stored(file.tell(), digest.hexdigest(), created=False)


def _make_directory(path: Path) -> None:
    """Create ``path`` and its missing parents, fsyncing the parent of each."""
    missing = []
    while not path.is_dir():
        missing.append(path)
        path = path.parent
    for folder in reversed(missing):
        folder.mkdir(exist_ok=True)
        sync_directory(folder.parent)
