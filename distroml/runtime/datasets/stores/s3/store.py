"""A dataset store for a prefix in an S3 bucket. Reading needs no write permission.

Listing and writing go through ``S3Bucket``, in an event loop thread separate from that of checkpoints. Range reads use
the faster ``ranges`` module where possible.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import time
from typing import Any, TypeVar

from distroml.errors import DataAway, DistroMLError, InvalidDataset
from distroml.runtime.datasets.stores import access
from distroml.runtime.datasets.stores.bucket import ObjectDataStore
from distroml.runtime.datasets.stores.interface import Range
from distroml.runtime.datasets.stores.s3 import ranges as s3_ranges
from distroml.runtime.datasets.stores.s3 import signing as s3_signing
from distroml.runtime.datasets.stores.s3.signing import Keys, Signing
from distroml.runtime.storage.stores.loop_thread import urgent_loop_thread
from distroml.runtime.storage.stores.objects import Kind, Refused
from distroml.runtime.storage.stores.retrying import LEAST_BYTES_PER_S, pause_s
from distroml.runtime.storage.stores.s3.bucket import S3Bucket
from distroml.runtime.storage.stores.s3.client import Request, keys_of, quieten
from distroml.runtime.storage.stores.s3.errors import NEEDS, NO_CREDENTIALS, RENEW
from distroml.spec.store_urls import REQUESTER_PAYS, StoreSettings, StoreUrl

FIRST_SILENCE_S = 2.0
"""Read timeout of a first attempt. It doubles after each timeout."""
RANGE_ATTEMPTS = 4
"""The number of attempts before the error reaches the caller, which decides how long to retry."""
SIGNING_S = 60.0
"""How long credentials are cached. The client renews them ten minutes before they expire."""

_NEEDS = "they need s3:ListBucket and s3:GetObject, and s3:PutObject where a dataset is written"
_T = TypeVar("_T")


class _EagerBucket(S3Bucket):
    """An ``S3Bucket`` that times out stalled first attempts early, since training is waiting for the data."""

    async def send(self, request: Request[_T], size_bytes: int = 0) -> _T:
        limits_s = (FIRST_SILENCE_S * 2**attempt for attempt in itertools.count(1))

        async def with_timeout(client: Any) -> _T:
            async with asyncio.timeout(next(limits_s) + size_bytes / LEAST_BYTES_PER_S):
                return await request(client)

        return await super().send(with_timeout, size_bytes)


class S3DataStore(ObjectDataStore):
    """A dataset store under a prefix in an S3 bucket. Creating it sends no request."""

    def __init__(self, url: StoreUrl, settings: StoreSettings) -> None:
        quieten()
        self._s3 = _EagerBucket(url, settings, urgent_loop_thread)
        super().__init__(url, self._s3, self._s3.name)
        self._place, self._pays = self._s3.place, REQUESTER_PAYS in url.options
        self._trusts_environment, self._has_read = True, False
        self._known: tuple[Signing | None, float] = (None, 0.0)
        """The cached signing settings (None to use the full client) and their expiry time."""

    def _read(self, key: str, offset: int, length: int) -> Range | None:
        signing = self._signing() if length > 0 else None
        if signing is not None and (result := self._read_directly(signing, key, offset, length)):
            self._has_read = True
            return result
        result = self._objects.read(key, offset, length)
        if result is not None and result.data:
            self._has_read = True
            if signing is not None:  # the client knows something that the fast path does not
                pause = 0.0 if self._trusts_environment else SIGNING_S
                self._trusts_environment, self._known = False, (None, time.monotonic() + pause)
        return result

    def _read_directly(self, signing: Signing, key: str, offset: int, length: int) -> Range | None:
        url = s3_signing.url_of(signing.endpoint, self._place, self._bucket, key)
        started_s, silence_s = time.monotonic(), FIRST_SILENCE_S
        for attempt in itertools.count(1):
            tried_s = time.monotonic()
            result = s3_ranges.get(url, signing, offset, length, silence_s, pays=self._pays)
            if isinstance(result, Range):
                return result
            if result.kind is not Kind.TRANSIENT:
                break
            now_s = time.monotonic()
            wait_s = pause_s(
                attempt, now_s - started_s, result.asked_wait_s, random.SystemRandom().random()
            )
            if wait_s is None or attempt == RANGE_ATTEMPTS:
                raise Refused(result, attempt)
            if now_s - tried_s >= silence_s:
                silence_s *= 2
            time.sleep(wait_s)
        return None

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
            signing = self._s3.run(self._s3.send(self._signing_of))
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

    def _error(self, action: str, refused: Refused) -> DistroMLError:
        failure = refused.failure
        why = failure.detail.replace(NEEDS, _NEEDS)
        where = f"Cannot {action} {self._name} at {self._place.label}"
        if failure.kind is Kind.CREDENTIALS and self._place.is_anonymous:
            return InvalidDataset(f"{where}: access is denied. {access.advice(self._url)}")
        message = f"{where}: {why}.{refused.attempts_note}"
        if _NEEDS in why or why == NO_CREDENTIALS:
            message += f" {access.advice(self._url, has_credentials=_NEEDS in why)}"
        # If the credentials worked before, they are being renewed or their provider is unavailable.
        is_lapse = self._has_read and failure.kind is Kind.CREDENTIALS and _NEEDS not in why
        is_transient = (
            failure.kind in (Kind.TRANSIENT, Kind.CONFLICT) or why.startswith(RENEW) or is_lapse
        )
        return DataAway(message) if is_transient else InvalidDataset(message)
