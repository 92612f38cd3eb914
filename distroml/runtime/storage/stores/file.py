"""A directory as a checkpoint store: a file system that all nodes see, or the disk of one."""

from __future__ import annotations

import contextlib
import hashlib
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from distroml.common.files import sync_directory
from distroml.errors import StoreError
from distroml.runtime.storage.stores.interface import (
    ORPHAN_AGE_S,
    Buffer,
    MissingFile,
    Staged,
    Stored,
    check_path,
)
from distroml.runtime.storage.stores.publishing import publish

TEMPORARY_PREFIX = ".tmp-"
HASH_CHUNK_BYTES = 4 * 1024 * 1024


class FileStore:
    """A checkpoint store in a directory, either on a local disk or on a shared file system.

    Args:
        must_exist: fail instead of creating a missing root directory, which indicates a missing mount.
    """

    def __init__(self, root: str | Path, *, must_exist: bool = False) -> None:
        self.root = Path(root).absolute()
        self._must_exist = must_exist

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        target = self._place(path)
        with _store_errors("write", path):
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

    def guards_names(self, size_bytes: int) -> bool:
        return True

    @contextmanager
    def stage(self, path: str, size_bytes: int) -> Iterator[Staged]:
        target = self._place(path)
        with _store_errors("write", path):
            _make_directory(target.parent)
            staged = _StagedFile(_temporary_in(target.parent), path, target)
        try:
            yield staged
        finally:
            staged.close()

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with _store_errors("read", path), self._place(path).open("rb") as file:
            file.seek(offset)
            return file.read() if length is None else file.read(length)

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        count = 0
        with _store_errors("read", path), self._place(path).open("rb", buffering=0) as file:
            file.seek(offset)
            while count < len(target):
                step = file.readinto(target[count : count + HASH_CHUNK_BYTES])
                if not step:
                    break
                count += step
        return count

    def size(self, path: str) -> int:
        with _store_errors("read", path):
            return self._place(path).stat().st_size

    def list(self, directory: str) -> list[str]:
        start = self._place(directory) if directory else self._checked_root()
        with _store_errors("list", directory):
            return sorted(
                file.relative_to(self.root).as_posix()
                for file in start.rglob("*")
                if file.is_file() and not file.name.startswith(TEMPORARY_PREFIX)
            )

    def delete(self, path: str) -> None:
        target = self._place(path)
        with _store_errors("delete", path):
            if not target.is_dir():
                target.unlink(missing_ok=True)
                return
            for folder, folders, names in os.walk(target, topdown=False):
                for name in names:
                    Path(folder, name).unlink(missing_ok=True)
                for name in folders:
                    # A script's files may include links to directories, which are listed here.
                    inner = Path(folder, name)
                    with suppress(FileNotFoundError):  # several hosts may delete it at once
                        inner.unlink() if inner.is_symlink() else inner.rmdir()
            with suppress(FileNotFoundError):
                target.rmdir()

    def put_latest(self, path: str, data: bytes) -> None:
        target = self._place(path)
        with _store_errors("write", path):
            _make_directory(target.parent)
            temporary = _temporary_in(target.parent)
            try:
                _write_file(temporary, [data])
                temporary.replace(target)
                sync_directory(target.parent)
            finally:
                temporary.unlink(missing_ok=True)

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
        os.close(self._file)
        with _store_errors("clean", self._path):
            self._temporary.unlink(missing_ok=True)


@contextmanager
def _store_errors(action: str, path: str) -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as error:
        raise MissingFile(f"The checkpoint store has no file {path!r}.", path=path) from error
    except OSError as error:
        raise StoreError(
            f"The checkpoint store cannot {action} {path!r}: {error.strerror or error}.", path=path
        ) from error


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
