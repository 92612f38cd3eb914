"""Staged upload of a file to S3, from byte ranges written in any order.

A part is sent as soon as it is complete. ``LoopThread.upload_slots`` limits the parts in memory, so ``write`` blocks if
the network is slower than the writer. A file of at most one part is sent in one request by ``publish``. The object is
invisible until ``publish``. An unpublished upload is aborted by ``close``, or by ``remove_orphans`` if this process
dies.

A multipart object's metadata has a random token that identifies its upload. If the response to the completion request
is lost, the token shows which writer created the object.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import secrets
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, wait
from typing import Any, TypeVar

from distroml.errors import StoreError
from distroml.runtime.storage.stores.interface import Buffer, store_error
from distroml.runtime.storage.stores.loop_thread import loop_thread
from distroml.runtime.storage.stores.objects import Kind, Refused
from distroml.runtime.storage.stores.s3.bucket import S3Bucket
from distroml.runtime.storage.stores.s3.conditional_writes import Condition
from distroml.runtime.storage.stores.s3.parts import PART_BYTES, Parts

MARK_KEY = "upload"
"""The object metadata key of the random token that identifies a multipart upload."""

_T = TypeVar("_T")


class Upload:
    """A staged upload of one file to S3. The caller must ``close`` it.

    Args:
        key: the object's key in the bucket.
        path: the file's path in the store, for error messages.
        create: creates the object from a small file's bytes; returns False if it exists.
        condition: how the server treats ``If-None-Match`` when completing a multipart upload.
    """

    def __init__(
        self,
        bucket: S3Bucket,
        *,
        key: str,
        path: str,
        size_bytes: int,
        create: Callable[[bytes], Coroutine[Any, Any, bool]],
        condition: Condition,
    ) -> None:
        self._bucket, self._key, self._path, self._create = bucket, key, path, create
        self._condition, self._mark = condition, secrets.token_hex(16)
        self._thread = loop_thread()
        self._parts = Parts(size_bytes)
        self._whole: bytes | None = None
        """The contents of a single-part file, once fully written."""
        self._lock = threading.Lock()
        self._upload_id = ""
        self._sending: list[Future[dict[str, Any]]] = []
        self._failed: Future[dict[str, Any]] | None = None

    def write(self, offset: int, data: Buffer) -> None:
        """Add ``data`` at ``offset`` and upload each part that it completes, blocking for a free slot."""
        try:
            complete = self._parts.add(offset, data)
        except ValueError as error:
            raise StoreError(f"{self._path!r} cannot be written: {error}.") from None
        for number, pieces in complete:
            if self._parts.size_bytes <= PART_BYTES:
                self._whole = b"".join(pieces)
            else:
                self._begin()
                self._send(number, pieces)

    def sync(self) -> None:
        """Block until all parts are uploaded."""
        if self._parts.size_bytes == 0:
            self._whole = b""
        if self._parts.missing_bytes:
            raise StoreError(
                f"{self._path!r} cannot be written: {self._parts.missing_bytes} bytes of it are missing."
            )
        for future in self._sending:
            self._result(future)

    def publish(self) -> bool:
        """Complete the upload; False if an object of that name exists."""
        if self._whole is not None:
            return self._result(self._thread.submit(self._create(self._whole)))
        parts = [self._result(future) for future in self._sending]
        created = self._result(self._thread.submit(self._complete(parts)))
        if created:
            self._upload_id = ""
        return created

    def close(self) -> None:
        """Abort the upload if it was not published (best effort)."""
        for future in self._sending:
            future.cancel()
        wait(self._sending)
        if self._upload_id:
            request = self._do("abort_multipart_upload", UploadId=self._upload_id)
            with contextlib.suppress(Refused, StoreError):
                self._thread.run(request)

    # --- parts -------------------------------------------------------------------------------------------------

    def _begin(self) -> None:
        """Create the multipart upload before the first part is sent."""
        with self._lock:
            if not self._upload_id:
                request = self._do(
                    "create_multipart_upload",
                    ChecksumAlgorithm="SHA256",
                    Metadata={MARK_KEY: self._mark},
                )
                self._upload_id = self._result(self._thread.submit(request))["UploadId"]

    def _send(self, number: int, pieces: list[memoryview]) -> None:
        slots = self._thread.upload_slots
        slots.acquire()
        try:
            if self._failed is not None:
                self._result(self._failed)
            data = b"".join(pieces)
            future = self._thread.submit(self._send_part(number, data, _sha256(data)))
        except BaseException:
            slots.release()
            raise
        future.add_done_callback(self._sent)
        with self._lock:
            self._sending.append(future)

    def _sent(self, future: Future[dict[str, Any]]) -> None:
        self._thread.upload_slots.release()
        if not future.cancelled() and future.exception() is not None:
            self._failed = future

    async def _send_part(self, number: int, data: bytes, sha256: str) -> dict[str, Any]:
        response = await self._do(
            "upload_part",
            UploadId=self._upload_id,
            PartNumber=number,
            Body=data,
            ChecksumSHA256=sha256,
            size_bytes=len(data),
        )
        return {"PartNumber": number, "ETag": response["ETag"], "ChecksumSHA256": sha256}

    # --- completion ---

    async def _complete(self, parts: list[dict[str, Any]]) -> bool:
        ordered = sorted(parts, key=lambda part: int(part["PartNumber"]))
        # The server does not enforce exclusive creation. Writers then use unique names, but checking is cheap.
        if self._condition is not Condition.KEPT and await self._existing_mark() is not None:
            return False
        # Send it even if the probe found it ignored: the server may have been upgraded since.
        guard = {} if self._condition is Condition.REFUSED else {"IfNoneMatch": "*"}
        try:
            await self._bucket.complete(
                Key=self._key,
                UploadId=self._upload_id,
                MultipartUpload={"Parts": ordered},
                **guard,
            )
        except Refused as refused:
            # An earlier attempt may have succeeded though its response was lost.
            if refused.failure.kind in (Kind.TAKEN, Kind.NO_UPLOAD):
                mark = await self._existing_mark()
                if mark is not None:
                    return mark == self._mark
            raise
        return True

    async def _existing_mark(self) -> str | None:
        """Return the existing object's upload token, "" if it has none, or None if there is no such object."""
        try:
            head = await self._do("head_object")
        except Refused as refused:
            if refused.failure.kind is Kind.MISSING:
                return None
            raise
        return str(head.get("Metadata", {}).get(MARK_KEY, ""))

    async def _do(self, operation: str, *, size_bytes: int = 0, **request: Any) -> dict[str, Any]:
        return await self._bucket.do(operation, Key=self._key, size_bytes=size_bytes, **request)

    def _result(self, future: Future[_T]) -> _T:
        try:
            return future.result()
        except Refused as refused:
            bucket = self._bucket
            raise store_error(
                refused, "write", self._path, bucket.name, bucket.place.label
            ) from None
        except BaseException:
            future.cancel()
            raise


def _sha256(data: bytes) -> str:
    return base64.b64encode(hashlib.sha256(data).digest()).decode()
