"""An S3 bucket as a checkpoint store: AWS, MinIO, Ceph and whatever else honors ``If-None-Match``.

Immutable files are written with ``If-None-Match: *``, so only one of two writers wins, and a file
appears atomically. A direct put is one request. Large staged files use a multipart upload
(``upload``), several parts at a time, and are read in parallel ranges. Each upload carries its
SHA-256, which the server verifies. Once per process, the fixed object ``PROBE`` tests how the
server treats ``If-None-Match`` (``conditional_writes``). A server that ignores it would let writers overwrite
each other and is refused. One that ignores it only for multipart uploads is accepted, but does not
guard the names of large files.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Coroutine, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any, TypeVar

from msgspec import Struct

from distroml.errors import StoreError
from distroml.runtime.storage.stores import ranges
from distroml.runtime.storage.stores.interface import (
    PROBE,
    PROBE_CONTENT,
    Buffer,
    Staged,
    Stored,
    check_path,
    paths_of,
    read_stored,
    store_error,
)
from distroml.runtime.storage.stores.loop_thread import loop_thread
from distroml.runtime.storage.stores.objects import Kind, Listed, Refused
from distroml.runtime.storage.stores.s3.bucket import S3Bucket
from distroml.runtime.storage.stores.s3.client import Place
from distroml.runtime.storage.stores.s3.conditional_writes import Condition, condition_of_parts
from distroml.runtime.storage.stores.s3.deletion import Removal
from distroml.runtime.storage.stores.s3.errors import Incomplete
from distroml.runtime.storage.stores.s3.parts import PART_BYTES
from distroml.runtime.storage.stores.s3.upload import Upload
from distroml.spec.store_urls import StoreSettings, StoreUrl

RANGE_BYTES = PART_BYTES
MAX_PUT_BYTES = 5 * 1024**3
"""S3's limit on the size of a single PUT."""
READ_CHUNK_BYTES = 256 * 1024
UPLOAD_AGE_S = 24 * 3600.0
"""Age at which an upload counts as orphaned. A large shard may take hours, and nothing shows if its
writer is alive."""
MAX_LISTED = 1_000_000
SHA256_KEY = "sha256"
"""The object metadata key that holds the SHA-256 of the contents."""


_T = TypeVar("_T")


class _Range(Struct, frozen=True):
    """The result of a range request."""

    count: int
    size_bytes: int
    """The size of the whole file, or 0 if the range started past its end."""


class S3Store:
    """A checkpoint store under a prefix of an S3 bucket. Construction sends no request."""

    def __init__(self, url: StoreUrl, settings: StoreSettings) -> None:
        self._bucket = S3Bucket(url, settings)
        self._prefix = f"{url.prefix}/" if url.prefix else ""
        self.place: Place = self._bucket.place
        self._removal = Removal(self._bucket.do, f"{self._bucket.name} at {self.place.label}")
        self._verified = False
        self._parts: Condition | None = None
        """How the server treats ``If-None-Match`` on multipart uploads; None until it has been probed."""

    # --- writing -----------------------------------------------------------------------------------------------

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        size_bytes = sum(memoryview(part).nbytes for part in parts)
        if size_bytes > MAX_PUT_BYTES:
            raise StoreError(
                f"{path!r} has {size_bytes} bytes; S3 accepts at most {MAX_PUT_BYTES} per request.",
                path=path,
            )
        self._verify_exclusive()
        data = b"".join(parts)
        sha256 = hashlib.sha256(data).hexdigest()
        created = self._run("write", path, self._create(path, data, sha256))
        return Stored(size_bytes, sha256, created=True) if created else self._stored(path)

    def guards_names(self, size_bytes: int) -> bool:
        return self._condition(size_bytes) is Condition.KEPT

    @contextmanager
    def stage(self, path: str, size_bytes: int) -> Iterator[Staged]:
        key = self._key(path)
        self._verify_exclusive()
        upload = Upload(
            self._bucket,
            key=key,
            path=path,
            size_bytes=size_bytes,
            create=partial(self._create, path),
            condition=self._condition(size_bytes),
        )
        try:
            yield upload
        finally:
            upload.close()

    def put_latest(self, path: str, data: bytes) -> None:
        self._run("write", path, self._put(self._key(path), data))

    def delete(self, path: str) -> None:
        key = self._key(path)
        with self._errors("delete", path):
            keys = [entry.name for entry in self._list(f"{key}/")]
            self._bucket.run(self._removal.delete(keys or [key]))

    def health(self) -> None:
        self.put_latest(PROBE, PROBE_CONTENT)
        self._verified, self._parts = False, None
        self._verify_exclusive()
        self._condition(PART_BYTES + 1)

    def findings(self) -> str:
        return self._condition(PART_BYTES + 1).name

    def adopt(self, findings: str) -> None:
        self._verified, self._parts = True, Condition.__members__.get(findings, Condition.REFUSED)

    def remove_orphans(self, directory: str, now: float, min_age_s: float = UPLOAD_AGE_S) -> int:
        prefix = self._key(directory) + "/"
        with self._errors("clean", directory):
            return sum(
                self._bucket.run(self._abort(upload["Key"], upload["UploadId"]))
                for page in self._bucket.pages("list_multipart_uploads", Prefix=prefix)
                for upload in page.get("Uploads", ())
                if upload["Initiated"].timestamp() <= now - min_age_s
            )

    # --- reading -----------------------------------------------------------------------------------------------

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        if length == 0:
            self.size(path)
            return b""
        return self._run("read", path, self._read(self._key(path), offset, length))

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        if not target:
            return 0
        return self._run("read", path, self._fill(self._key(path), target.cast("B"), offset))

    def size(self, path: str) -> int:
        head = self._run("read", path, self._head(self._key(path)))
        return int(head["ContentLength"])

    def list(self, directory: str) -> list[str]:
        prefix = f"{self._key(directory)}/" if directory else self._prefix
        with self._errors("list", directory):
            return paths_of(self._list(prefix), self._prefix)

    # --- in the loop -------------------------------------------------------------------------------------------

    async def _create(self, path: str, data: bytes, sha256: str = "") -> bool:
        """Create an object with one conditional PUT; return False if it already exists."""
        try:
            await self._put(self._key(path), data, sha256, IfNoneMatch="*")
        except Refused as refused:
            if refused.failure.kind is Kind.TAKEN:
                return False
            raise
        return True

    async def _put(self, key: str, data: bytes, sha256: str = "", **condition: str) -> None:
        sha256 = sha256 or hashlib.sha256(data).hexdigest()
        await self._bucket.put_object(
            key, data, bytes.fromhex(sha256), Metadata={SHA256_KEY: sha256}, **condition
        )

    async def _head(self, key: str) -> dict[str, Any]:
        try:
            return await self._bucket.do("head_object", Key=key)
        except Refused as refused:
            if refused.failure.kind is Kind.MISSING:
                # HEAD has no body, so it does not distinguish a missing object from a missing bucket.
                await self._bucket.do("list_objects_v2", Prefix=key, MaxKeys=1)
            raise

    async def _read(self, key: str, offset: int, length: int | None) -> bytes:
        first = bytearray(min(RANGE_BYTES, RANGE_BYTES if length is None else length))
        received = await self._range(key, memoryview(first), offset)
        end = received.size_bytes if length is None else min(received.size_bytes, offset + length)
        if offset + received.count >= end:
            return bytes(memoryview(first)[: received.count])
        whole = bytearray(end - offset)
        whole[: received.count] = first
        rest = memoryview(whole)[received.count :]
        count = received.count + await self._fill(key, rest, offset + received.count)
        return bytes(memoryview(whole)[:count])

    async def _fill(self, key: str, target: memoryview, offset: int) -> int:
        """Read ranges in parallel and return the number of bytes read."""
        begins = range(0, len(target), RANGE_BYTES)
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(
                    self._range(key, target[begin : begin + RANGE_BYTES], offset + begin)
                )
                for begin in begins
            ]
        return sum(task.result().count for task in tasks)

    async def _range(self, key: str, target: memoryview, offset: int) -> _Range:
        """Read one range from ``offset`` into ``target``, stopping at the end of the file."""
        damaged = 0

        async def get(client: Any) -> _Range:
            nonlocal damaged
            byte_range = ranges.wanted(offset, len(target))
            response = await client.get_object(**self._bucket.address, Key=key, Range=byte_range)
            received = await _receive(response, target, offset)
            expected = response.get("Metadata", {}).get(SHA256_KEY)
            if expected and offset == 0 and received.count == received.size_bytes and not damaged:
                actual = await asyncio.to_thread(hashlib.sha256, target[: received.count])
                if actual.hexdigest() != expected:
                    # Retry only once: the stored object itself may be corrupt, which the caller must detect.
                    damaged = 1
                    raise Incomplete("the received bytes differ from those stored")
            return received

        async with loop_thread().download_slots:
            try:
                return await self._bucket.send(get, len(target))
            except Refused as refused:
                if refused.failure.kind is Kind.UNSATISFIABLE:
                    return _Range(0, 0)
                raise

    async def _abort(self, key: str, upload_id: str) -> bool:
        """Abort a multipart upload; return False if it no longer exists."""
        try:
            await self._bucket.do("abort_multipart_upload", Key=key, UploadId=upload_id)
        except Refused as refused:
            if refused.failure.kind not in (Kind.NO_UPLOAD, Kind.MISSING):
                raise
            return False
        return True

    # --- between threads and the loop --------------------------------------------------------------------------

    def _stored(self, path: str) -> Stored:
        """Return the size and hash of an existing object."""
        head = self._run("read", path, self._head(self._key(path)))
        sha256 = head.get("Metadata", {}).get(SHA256_KEY)
        if sha256 is None:  # a shard that was staged, or another tool's
            return read_stored(self, path)
        return Stored(int(head["ContentLength"]), sha256, created=False)

    def _verify_exclusive(self) -> None:
        """Verify, once per process, that the server honors ``If-None-Match``."""
        if not self._verified:
            self._run("write", PROBE, self._probe())
            self._verified = True

    def _condition(self, size_bytes: int) -> Condition:
        """Return how the server treats conditional writes of this size, probing it on first use."""
        if size_bytes <= PART_BYTES:
            return Condition.KEPT
        if self._parts is None:
            self._verify_exclusive()
            probe = condition_of_parts(self._bucket, self._key(PROBE))
            self._parts = self._run("write", PROBE, probe)
        return self._parts

    async def _probe(self) -> None:
        if await self._create(PROBE, PROBE_CONTENT) and await self._create(PROBE, PROBE_CONTENT):
            raise StoreError(
                f"{self._bucket.name} at {self.place.label} ignores If-None-Match, so two writers could "
                "overwrite each other's checkpoints. Use a server that honors it, such as AWS or a current MinIO or Ceph.",
                path=PROBE,
            )

    def _list(self, prefix: str) -> Sequence[Listed]:
        objects = list(islice(self._bucket.list(prefix), MAX_LISTED + 1))
        if len(objects) > MAX_LISTED:
            raise StoreError(
                f"{self._bucket.name} has more than {MAX_LISTED} files; name a part of it in the URL."
            )
        return objects

    def _run(self, action: str, path: str, work: Coroutine[Any, Any, _T]) -> _T:
        with self._errors(action, path):
            return self._bucket.run(work)

    @contextmanager
    def _errors(self, action: str, path: str) -> Iterator[None]:
        try:
            yield
        except (Refused, BaseExceptionGroup) as failed:
            errors = failed.exceptions if isinstance(failed, BaseExceptionGroup) else (failed,)
            for error in errors:
                if isinstance(error, Refused):
                    raise store_error(
                        error, action, path, self._bucket.name, self.place.label
                    ) from None
            raise errors[0] from None

    def _key(self, path: str) -> str:
        return self._prefix + check_path(path)


async def _receive(response: dict[str, Any], target: memoryview, offset: int) -> _Range:
    """Read the body of a range response.

    Raises:
        Incomplete: fewer bytes arrived than were announced.
    """
    content_range = str(response.get("ContentRange", ""))
    size = (
        int(content_range.rpartition("/")[2]) if content_range else int(response["ContentLength"])
    )
    if not content_range and (offset or size > len(target)):
        raise StoreError("The server of the checkpoint store does not support range requests.")
    expected, count = min(len(target), max(0, size - offset)), 0
    async with response["Body"] as body:
        while count < expected:
            chunk = await body.read(min(READ_CHUNK_BYTES, expected - count))
            if not chunk:
                break
            target[count : count + len(chunk)] = chunk
            count += len(chunk)
        if count == expected:
            await body.read(1)  # read to EOF so that the connection can be reused
    if count < expected:
        raise Incomplete(f"its response ended after {count} of {expected} bytes")
    return _Range(count, size)
