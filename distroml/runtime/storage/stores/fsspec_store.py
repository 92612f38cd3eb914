"""Google Cloud Storage and Azure Blob Storage as checkpoint stores, through ``FsspecBucket``.

Both create a file exclusively: Google only if its generation is 0 (``ifGenerationMatch``), Azure
with ``If-None-Match: *``; fsspec calls that mode ``xb``. As with S3 a probe object verifies this
once per process. Unfinished uploads are invisible, and both services expire them.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from distroml.errors import StoreError
from distroml.runtime.storage.stores.fsspec_bucket import FsspecBucket, connected
from distroml.runtime.storage.stores.interface import (
    ORPHAN_AGE_S,
    PROBE,
    PROBE_CONTENT,
    Buffer,
    MissingFile,
    Stored,
    check_path,
    paths_of,
    read_stored,
    store_error,
)
from distroml.runtime.storage.stores.objects import Failure, Kind, Refused
from distroml.spec.store_urls import StoreUrl

BLOCK_BYTES = 16 * 1024 * 1024
WRITE_BYTES = 4 * 1024 * 1024
READ_ATTEMPTS = 3
"""Attempts to read a range that arrives truncated."""


class FsspecStore:
    """A checkpoint store under a prefix of a GCS bucket or Azure container. Construction sends no request.

    Args:
        connect: creates the file system, once per process. By default, the URL's scheme selects it.
    """

    def __init__(self, url: StoreUrl, connect: Callable[[], Any] | None = None) -> None:
        self._name = f"{url.scheme}://{url.place}/{url.prefix}".rstrip("/")
        self._root = f"{url.prefix}/" if url.prefix else ""
        connect = connect or partial(connected, url)
        self._bucket = FsspecBucket(url.place, connect, has_other_writers=True)
        self._verified = False

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        target = self._bucket.path_of(self._key(path))
        self._verify_exclusive()
        digest, size = hashlib.sha256(), 0
        with self._using("write", path) as files:
            try:
                with _writing(files.open(target, "xb", block_size=BLOCK_BYTES)) as file:
                    for part in parts:
                        view = memoryview(part).cast("B")
                        for begin in range(0, len(view), WRITE_BYTES):
                            piece = view[begin : begin + WRITE_BYTES]
                            digest.update(piece)
                            file.write(piece)
                        size += len(view)
            except FileExistsError:
                return read_stored(self, path)
        return Stored(size, digest.hexdigest(), created=True)

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        with self._errors("read", path):
            if (
                result := self._bucket.read(self._key(path), offset, length, READ_ATTEMPTS)
            ) is None:
                raise _missing()
            return result.data

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        view, count = target.cast("B"), 0
        for begin in range(0, len(view), BLOCK_BYTES):
            data = self.read(path, offset + begin, len(view[begin : begin + BLOCK_BYTES]))
            view[begin : begin + len(data)] = data
            count += len(data)
        return count

    def size(self, path: str) -> int:
        with self._errors("read", path):
            if (info := self._bucket.stat(self._key(path))) is None:
                raise _missing()
            return info.size_bytes

    def list(self, directory: str) -> list[str]:
        prefix = f"{self._key(directory)}/" if directory else self._root
        with self._errors("list", directory):
            return paths_of(self._bucket.list(prefix), self._root)

    def delete(self, path: str) -> None:
        for file in self.list(path) or [path]:
            with contextlib.suppress(MissingFile), self._using("delete", path) as files:
                files.rm_file(self._bucket.path_of(self._key(file)))

    def put_latest(self, path: str, data: bytes) -> None:
        with self._errors("write", path):
            self._bucket.put(self._key(path), data)

    def health(self) -> None:
        self.put_latest(PROBE, PROBE_CONTENT)
        self._verified = False
        self._verify_exclusive()

    def findings(self) -> str:
        return ""

    def adopt(self, findings: str) -> None:
        self._verified = True

    def remove_orphans(self, directory: str, now: float, min_age_s: float = ORPHAN_AGE_S) -> int:
        """Do nothing and return 0, because both services expire unfinished uploads after seven days."""
        check_path(directory)
        return 0

    def _verify_exclusive(self) -> None:
        """Verify, once per process, that files are created exclusively."""
        probe = self._bucket.path_of(self._key(PROBE))
        for _ in range(0 if self._verified else 2):
            with self._using("write", PROBE) as files:
                try:
                    with _writing(files.open(probe, "xb")) as file:
                        file.write(PROBE_CONTENT)
                except FileExistsError:
                    self._verified = True
                    return
        if not self._verified:
            raise StoreError(
                f"{self._name} does not create files exclusively, so two writers could overwrite each "
                "other's checkpoints; install a current gcsfs or adlfs.",
                path=PROBE,
            )

    @contextmanager
    def _using(self, action: str, path: str) -> Iterator[Any]:
        with self._errors(action, path), self._bucket.using() as files:
            yield files

    @contextmanager
    def _errors(self, action: str, path: str) -> Iterator[None]:
        try:
            try:
                yield
            except Refused as refused:
                # A missing bucket must not be reported as a missing file.
                if refused.failure.kind is Kind.MISSING:
                    self._bucket.check_exists()
                raise
        except Refused as refused:
            raise store_error(refused, action, path, self._name) from None

    def _key(self, path: str) -> str:
        return self._root + check_path(path)


def _missing() -> Refused:
    return Refused(Failure(Kind.MISSING, Kind.MISSING.value))


@contextmanager
def _writing(file: Any) -> Iterator[Any]:
    """Commit ``file`` when the block exits normally, and discard it on an exception."""
    try:
        yield file
    except BaseException:
        with contextlib.suppress(Exception):
            file.discard()
        with contextlib.suppress(AttributeError):
            file.closed = True  # else its destructor finishes it
        raise
    file.close()
