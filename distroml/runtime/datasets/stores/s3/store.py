"""A prefix in an S3 bucket as the store of a dataset. Reading needs no permission to write.

Listing and writing go through the client of checkpoints, in a loop of their own. Ranges take the short way of ``s3_ranges``
where they can.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import itertools
import os
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, TypeVar

from distroml.errors import DataAway, DistroMLError, InvalidDataset, StoreError
from distroml.runtime.datasets.stores import access, names, ranges
from distroml.runtime.datasets.stores.bucket import BucketStore
from distroml.runtime.datasets.stores.interface import Listed, Range
from distroml.runtime.datasets.stores.s3 import ranges as s3_ranges
from distroml.runtime.datasets.stores.s3 import signing as s3_signing
from distroml.runtime.datasets.stores.s3.signing import Keys, Signing
from distroml.runtime.storage.stores.loop_thread import urgent_loop_thread
from distroml.runtime.storage.stores.retrying import LEAST_BYTES_PER_S, pause_s
from distroml.runtime.storage.stores.s3.client import (
    Refused,
    Requests,
    keys_of,
    place_of,
    quieten,
)
from distroml.runtime.storage.stores.s3.errors import (
    NEEDS,
    NO_CREDENTIALS,
    RENEW,
    Incomplete,
    Kind,
)
from distroml.spec.store_urls import REQUESTER_PAYS, StoreSettings, StoreUrl

FIRST_SILENCE_S = 2.0
"""Silence of the server after which a first attempt is over. It doubles with each that ends so."""
RANGE_ATTEMPTS = 4
"""Then the caller hears of it, and decides how long to go on."""
PAGE_KEYS = 1000
SIGNING_S = 60.0
"""How long keys are used before the client is asked again; it renews them ten minutes before their end."""

_NEEDS = "they need s3:ListBucket and s3:GetObject, and s3:PutObject where a dataset is written"
_T = TypeVar("_T")


class S3DataStore(BucketStore):
    """Opening it sends no request."""

    def __init__(self, url: StoreUrl, settings: StoreSettings) -> None:
        super().__init__(url)
        quieten()
        self._place = place_of(url, settings)
        self._name = f"s3://{url.place}/{url.prefix}".rstrip("/")
        self._url = url
        self._payer = {"RequestPayer": "requester"} if REQUESTER_PAYS in url.options else {}
        self._requests = Requests(self._name, self._place, urgent_loop_thread)
        self._trusts_environment, self._has_read = True, False
        self._known: tuple[Signing | None, float] = (None, 0.0)
        """How ranges are signed (None: they go through the client), and until when."""

    def read(self, name: str, offset: int, length: int) -> Range:
        key = self._key_to_read(name)
        try:
            found = self._range(key, offset, length) if length > 0 else None
        except Refused as refused:
            if refused.failure.kind not in (Kind.MISSING, Kind.UNSATISFIABLE):
                raise self._error(f"read {name!r} in", refused) from None
            found = None
        if found is not None:
            self._has_read = True
            return found
        if (file := self._object(key)) is None:
            raise names.missing(name, self._name)
        return Range(b"", file.size_bytes)

    def write(self, name: str, data: bytes) -> None:
        self._do(
            f"write {name!r} to",
            "put_object",
            len(data),
            Key=self._key_of(name),
            Body=data,
            ChecksumSHA256=base64.b64encode(hashlib.sha256(data).digest()).decode(),
        )

    def _below(self, prefix: str) -> Iterator[Listed]:
        after: dict[str, Any] = {}
        while True:
            page = self._do("list", "list_objects_v2", Prefix=prefix, MaxKeys=PAGE_KEYS, **after)
            yield from _objects(page)
            if not page.get("IsTruncated"):
                return
            after = {"ContinuationToken": page["NextContinuationToken"]}

    def _object(self, key: str) -> Listed | None:
        # Unlike HEAD, this tells a missing object from a missing bucket. A key sorts before all that begin with it.
        page = self._do("list", "list_objects_v2", Prefix=key, MaxKeys=1)
        return next((one for one in _objects(page) if one.name == key), None)

    # --- ranges ---

    def _range(self, key: str, offset: int, length: int) -> Range:
        signing = self._signing()
        if signing is not None and (found := self._plainly(signing, key, offset, length)):
            return found
        found = self._send(partial(self._by_client, key, offset, length), length)
        if signing is not None:  # the client knows something that the short way does not
            pause = 0.0 if self._trusts_environment else SIGNING_S
            self._trusts_environment, self._known = False, (None, time.monotonic() + pause)
        return found

    def _plainly(self, signing: Signing, key: str, offset: int, length: int) -> Range | None:
        url = s3_signing.url_of(signing.endpoint, self._place, self._bucket, key)
        began_s, silence_s = time.monotonic(), FIRST_SILENCE_S
        for attempt in itertools.count(1):
            tried_s = time.monotonic()
            found = s3_ranges.get(url, signing, offset, length, silence_s, pays=bool(self._payer))
            if isinstance(found, Range):
                return found
            if found.kind is not Kind.AGAIN:
                break
            now_s = time.monotonic()
            wait_s = pause_s(
                attempt, now_s - began_s, found.asked_wait_s, random.SystemRandom().random()
            )
            if wait_s is None or attempt == RANGE_ATTEMPTS:
                raise Refused(found, attempt)
            if now_s - tried_s >= silence_s:
                silence_s *= 2
            time.sleep(wait_s)
        return None

    async def _by_client(self, key: str, offset: int, length: int, client: Any) -> Range:
        wanted = ranges.wanted(offset, length)
        answer = await client.get_object(Bucket=self._bucket, Key=key, Range=wanted, **self._payer)
        async with answer["Body"] as body:
            sizes = ranges.announced(answer["ResponseMetadata"]["HTTPHeaders"], offset, length)
            if sizes is None:
                raise StoreError(f"{self._name} at {self._place.told} does not serve ranges.")
            data = await body.read()
        if len(data) != sizes[0]:
            raise Incomplete("its answer was cut short")
        return Range(data, sizes[1])

    def _signing(self) -> Signing | None:
        signing, until_s = self._known
        if time.monotonic() < until_s:
            return signing
        config = os.path.expanduser(os.environ.get("AWS_CONFIG_FILE", "~/.aws/config"))
        signing = s3_signing.of_environment(
            self._place, os.environ, has_config=os.path.exists(config)
        )
        if signing is None or not self._trusts_environment:
            self._trusts_environment = False
            signing = self._send(self._signing_of)
        if signing is not None and not s3_ranges.is_direct(signing.endpoint):
            signing = None
        self._known = signing, time.monotonic() + SIGNING_S
        return signing

    async def _signing_of(self, client: Any) -> Signing | None:
        endpoint, region = client.meta.endpoint_url, client.meta.region_name
        if self._place.is_anonymous:
            return Signing(endpoint, region, None)
        if (keys := await keys_of(client)) is None:
            return None
        return Signing(endpoint, region, Keys(keys.access_key, keys.secret_key, keys.token))

    # --- the client ---

    def _do(self, action: str, operation: str, size_bytes: int = 0, **request: Any) -> Any:
        def call(client: Any) -> Any:
            return getattr(client, operation)(Bucket=self._bucket, **self._payer, **request)

        try:
            return self._send(call, size_bytes)
        except Refused as refused:
            raise self._error(action, refused) from None

    def _send(self, request: Callable[[Any], Awaitable[_T]], size_bytes: int = 0) -> _T:
        """As ``Requests.send``, but the first attempts that stall are given up soon."""
        limits_s = (FIRST_SILENCE_S * 2**attempt for attempt in itertools.count(1))

        async def impatient(client: Any) -> _T:
            async with asyncio.timeout(next(limits_s) + size_bytes / LEAST_BYTES_PER_S):
                return await request(client)

        try:
            return urgent_loop_thread().run(self._requests.send(impatient, size_bytes=size_bytes))
        except StoreError as error:
            raise InvalidDataset(error.detail) from None

    def _error(self, action: str, refused: Refused) -> DistroMLError:
        failure = refused.failure
        tried = f" Tried {refused.attempts} times." if refused.attempts > 1 else ""
        why = failure.detail.replace(NEEDS, _NEEDS)
        where = f"Cannot {action} {self._name} at {self._place.told}"
        if failure.kind is Kind.CREDENTIALS and self._place.is_anonymous:
            return InvalidDataset(f"{where}: access is denied. {access.advice(self._url)}")
        said = f"{where}: {why}.{tried}"
        if _NEEDS in why or why == NO_CREDENTIALS:
            said += f" {access.advice(self._url, has_credentials=_NEEDS in why)}"
        # Credentials that have worked are being renewed, or whoever gives them out is unavailable.
        is_lapse = self._has_read and failure.kind is Kind.CREDENTIALS and _NEEDS not in why
        may_pass = failure.kind in (Kind.AGAIN, Kind.CONFLICT) or why.startswith(RENEW) or is_lapse
        return DataAway(said) if may_pass else InvalidDataset(said)


def _objects(page: dict[str, Any]) -> Iterator[Listed]:
    for one in page.get("Contents", ()):
        yield Listed(one["Key"], one["Size"], one.get("ETag", "").strip('"'))
