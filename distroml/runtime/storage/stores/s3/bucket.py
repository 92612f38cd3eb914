"""An S3 bucket as an ``ObjectStore``. Its coroutines expose other S3 operations; pass them to ``run``."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, TypeVar

from distroml.errors import StoreError
from distroml.runtime.storage.stores import ranges
from distroml.runtime.storage.stores.loop_thread import LoopThread, loop_thread
from distroml.runtime.storage.stores.objects import Kind, Listed, Range, Refused
from distroml.runtime.storage.stores.retrying import COMPLETION_S
from distroml.runtime.storage.stores.s3.client import Request, Requests, place_of
from distroml.runtime.storage.stores.s3.errors import Incomplete
from distroml.spec.store_urls import REQUESTER_PAYS, StoreSettings, StoreUrl

PAGE_KEYS = 1000

_MARKS = {
    "list_objects_v2": {"ContinuationToken": "NextContinuationToken"},
    "list_multipart_uploads": {
        "KeyMarker": "NextKeyMarker",
        "UploadIdMarker": "NextUploadIdMarker",
    },
}
"""Pagination markers: the request parameters, and the response fields that supply them."""

_T = TypeVar("_T")


class S3Bucket:
    """An ``ObjectStore`` backed by an S3 bucket. Construction sends no request.

    Args:
        thread: returns the loop thread that sends the requests.
    """

    def __init__(
        self, url: StoreUrl, settings: StoreSettings, thread: Callable[[], LoopThread] = loop_thread
    ) -> None:
        self.name = f"s3://{url.place}/{url.prefix}".rstrip("/")
        """The store's URL without options, for messages."""
        self.place = place_of(url, settings)
        self.address = {"Bucket": url.place}
        """The parameters of every request."""
        if REQUESTER_PAYS in url.options:
            self.address["RequestPayer"] = "requester"
        self._thread, self._requests = thread, Requests(self.name, self.place, thread)

    def list(self, prefix: str) -> Iterator[Listed]:
        for page in self.pages("list_objects_v2", Prefix=prefix, MaxKeys=PAGE_KEYS):
            yield from _objects(page)

    def stat(self, key: str) -> Listed | None:
        # Unlike HEAD, this distinguishes a missing object from a missing bucket. A key sorts before all that begin with it.
        page = self.run(self.do("list_objects_v2", Prefix=key, MaxKeys=1))
        return next((entry for entry in _objects(page) if entry.name == key), None)

    def read(self, key: str, offset: int, length: int) -> Range | None:
        if length > 0:
            try:
                return self.run(self.send(partial(self._get, key, offset, length), length))
            except Refused as refused:
                if refused.failure.kind not in (Kind.MISSING, Kind.UNSATISFIABLE):
                    raise
        file = self.stat(key)
        return None if file is None else Range(b"", file.size_bytes)

    def put(self, key: str, data: bytes) -> None:
        self.run(self.put_object(key, data, hashlib.sha256(data).digest()))

    def pages(self, operation: str, **request: Any) -> Iterator[dict[str, Any]]:
        """Yield each response page of a paginated list operation."""
        while True:
            page = self.run(self.do(operation, **request))
            yield page
            if not page.get("IsTruncated"):
                return
            markers = {
                name: page[field] for name, field in _MARKS[operation].items() if field in page
            }
            if not markers:  # the same page would come forever
                raise StoreError(
                    f"{self.name} at {self.place.label} truncates a listing without a marker to continue it."
                )
            request |= markers

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run ``work`` in the loop thread and return its result."""
        return self._thread().run(work)

    # --- in the loop -------------------------------------------------------------------------------------------

    async def send(self, request: Request[_T], size_bytes: int = 0) -> _T:
        """Send a request with retries and return the response. See ``Requests.send``."""
        return await self._requests.send(request, size_bytes=size_bytes)

    async def do(self, operation: str, *, size_bytes: int = 0, **request: Any) -> dict[str, Any]:
        """Call a client operation on the bucket, through ``send``."""
        response: dict[str, Any] = await self.send(
            lambda client: getattr(client, operation)(**self.address, **request), size_bytes
        )
        return response

    async def put_object(self, key: str, data: bytes, sha256: bytes, **request: Any) -> None:
        """Upload in one request, with a checksum that the server verifies."""
        checksum = base64.b64encode(sha256).decode()
        await self.do(
            "put_object",
            Key=key,
            Body=data,
            ChecksumSHA256=checksum,
            size_bytes=len(data),
            **request,
        )

    async def complete(self, **request: Any) -> dict[str, Any]:
        """Call ``complete_multipart_upload``, which may take the server a long time.

        After a conflict with another writer S3 needs all parts again, so that failure is not
        retried here.
        """
        response: dict[str, Any] = await self._requests.send(
            lambda client: client.complete_multipart_upload(**self.address, **request),
            work_s=COMPLETION_S,
            retried=(Kind.TRANSIENT,),
        )
        return response

    async def _get(self, key: str, offset: int, length: int, client: Any) -> Range:
        wanted = ranges.wanted(offset, length)
        response = await client.get_object(**self.address, Key=key, Range=wanted)
        async with response["Body"] as body:
            sizes = ranges.announced(response["ResponseMetadata"]["HTTPHeaders"], offset, length)
            if sizes is None:
                raise StoreError(f"{self.name} at {self.place.label} does not serve ranges.")
            data = await body.read()
        if len(data) != sizes[0]:
            raise Incomplete("its response was truncated")
        return Range(data, sizes[1])


def _objects(page: dict[str, Any]) -> Iterator[Listed]:
    for entry in page.get("Contents", ()):
        yield Listed(entry["Key"], entry["Size"], entry.get("ETag", "").strip('"'))
