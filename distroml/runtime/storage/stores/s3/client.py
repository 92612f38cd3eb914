"""Connections to an S3 endpoint, and retries of requests; the only importer of aiobotocore.

The library is loaded with the first request, or by whoever forks processes that will make some.
Retrying, timeouts and errors are ours (``retrying``, ``errors``), so its own are off.
Credentials are resolved by ``credentials``; if they are rejected, the next request reloads
them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AsyncExitStack
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from msgspec import Struct

from distroml.errors import StoreError
from distroml.runtime.storage.stores.loop_thread import LoopThread, loop_thread
from distroml.runtime.storage.stores.objects import Kind, Refused
from distroml.runtime.storage.stores.redaction import redacted
from distroml.runtime.storage.stores.retrying import (
    ATTEMPT_S,
    COMPLETION_SILENCE_S,
    attempt_timeout_s,
    pause_s,
)
from distroml.runtime.storage.stores.s3.credentials import from_file_only
from distroml.runtime.storage.stores.s3.errors import classify
from distroml.spec.store_urls import ANONYMOUS, StoreSettings, StoreUrl

CONNECT_TIMEOUT_S = 5.0
READ_TIMEOUT_S = 20.0
"""An attempt times out if the server sends nothing for this long."""
MAX_CONNECTIONS = 32
RENEW_S = 5.0
"""Minimum time between reloads of rejected credentials."""
DEFAULT_REGION = "us-east-1"
"""The fallback region. Other servers accept it, and AWS responds with the bucket's real region."""

_ENDPOINT_VARIABLES = ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
_REGION_VARIABLES = ("AWS_REGION", "AWS_DEFAULT_REGION")
"""The region variables. aiobotocore reads only the second; other AWS tools and hosts use the first."""
_RETRIED = (Kind.TRANSIENT, Kind.CONFLICT)

_log = logging.getLogger(__name__)
_T = TypeVar("_T")
_sessions: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
"""The aiobotocore session of each client."""

Request = Callable[[Any], Awaitable[_T]]


class Place(Struct, frozen=True):
    """The endpoint, region and identity of an S3 connection. Stores with equal settings share a client."""

    endpoint: str
    region: str
    path_style: str
    profile: str
    credentials_file: str
    is_anonymous: bool = False
    """Requests are not signed, and no credentials are looked up."""

    @property
    def label(self) -> str:
        """The redacted endpoint, or "AWS", for messages."""
        return redacted(self.endpoint) or "AWS"


def place_of(
    url: StoreUrl, settings: StoreSettings, environ: Mapping[str, str] = os.environ
) -> Place:
    """Resolve a store's connection settings.

    The URL overrides the node's settings, which override AWS's environment variables and files.
    """

    def usual(names: tuple[str, ...]) -> str:
        return next((environ[name] for name in names if environ.get(name)), "")

    is_anonymous = ANONYMOUS in url.options
    return Place(
        endpoint=url.options.get("endpoint") or settings.s3_endpoint or usual(_ENDPOINT_VARIABLES),
        region=url.options.get("region") or settings.s3_region or usual(_REGION_VARIABLES),
        path_style=url.options.get("path_style", ""),
        profile="" if is_anonymous else settings.s3_profile,
        credentials_file="" if is_anonymous else settings.s3_credentials_file,
        is_anonymous=is_anonymous,
    )


class Requests:
    """Sends the S3 requests of one store, with timeouts and retries.

    Args:
        name: the store's name, for messages.
        thread: returns the loop thread in which requests run.
    """

    def __init__(
        self, name: str, place: Place, thread: Callable[[], LoopThread] = loop_thread
    ) -> None:
        self.name, self.place, self._thread = name, place, thread

    async def send(
        self,
        request: Request[_T],
        *,
        size_bytes: int = 0,
        work_s: float = 0.0,
        retried: Collection[Kind] = _RETRIED,
    ) -> _T:
        """Send a request, with retries, and return the response. Must be called in the loop thread.

        Args:
            request: makes one attempt with the given S3 client.
            size_bytes: the number of bytes to transfer, which extends the timeout.
            work_s: additional time that the server may take to process the request.
            retried: the types of failure that are retried.

        Raises:
            Refused: no attempt succeeded.
        """
        thread = self._thread()
        began, attempt = time.monotonic(), 0
        while True:
            attempt += 1
            try:
                async with asyncio.timeout(attempt_timeout_s(size_bytes) + work_s):
                    client = await thread.client(self.place, self._connect)
                    return await request(client)
            except Exception as error:
                if isinstance(error, StoreError):
                    raise
                failure = classify(error)
            if failure.kind is Kind.CREDENTIALS:
                thread.discard(self.place, RENEW_S)
            wait_s = None
            if failure.kind in retried:
                elapsed_s = time.monotonic() - began
                wait_s = pause_s(
                    attempt, elapsed_s, failure.asked_wait_s, random.SystemRandom().random(), work_s
                )
            if wait_s is None:
                raise Refused(failure, attempt)
            _log.info("%s at %s: %s; retrying", self.name, self.place.label, failure.detail)
            await asyncio.sleep(wait_s)

    async def _connect(self, stack: AsyncExitStack) -> Any:
        # Creating a session takes a second, so use a thread to avoid blocking other stores' requests.
        session, config = await asyncio.to_thread(_session, self.place)
        if self.place.credentials_file:  # first: any lookup makes the session read its files
            from_file_only(session, self.place.credentials_file)
        region = self.place.region or session.get_config_variable("region") or DEFAULT_REGION
        session.set_config_variable("region", region)  # also for the services that give credentials
        endpoint = self.place.endpoint or None
        connecting = session.create_client(
            "s3", region_name=region, endpoint_url=endpoint, config=config
        )
        # credentials may come from a program or another host
        async with asyncio.timeout(ATTEMPT_S):
            client = await stack.enter_async_context(connecting)
        client.meta.events.register("before-call.s3.CompleteMultipartUpload", _extend_read_timeout)
        # With '*' as the service name, this hook runs before the library's own check, which would treat a response with
        # leading whitespace as truncated.
        client.meta.events.register("before-parse.*.CompleteMultipartUpload", _trim)
        _sessions[client] = session
        return client


async def keys_of(client: Any) -> Any:
    """Return the credentials that a client created by ``Requests`` currently signs with, or None."""
    credentials = await _sessions[client].get_credentials()
    return credentials and await credentials.get_frozen_credentials()


def library() -> tuple[Any, Any]:
    """Import and return aiobotocore's ``AioConfig`` and ``AioSession``, which takes most of a second.

    Raises:
        StoreError: aiobotocore is not installed.
    """
    try:
        from aiobotocore.config import AioConfig
        from aiobotocore.session import AioSession
    except ImportError:
        raise StoreError(
            "s3:// needs the package aiobotocore on every node: pip install '.[s3]' in DistroML's repository."
        ) from None
    return AioConfig, AioSession


def quieten() -> None:
    """Default the botocore loggers to WARNING, because at DEBUG they log requests with their tokens."""
    for name in ("botocore", "aiobotocore"):
        if logging.getLogger(name).level == logging.NOTSET:
            logging.getLogger(name).setLevel(logging.WARNING)


def _session(place: Place) -> tuple[Any, Any]:
    AioConfig, AioSession = library()  # noqa: N806
    from botocore import UNSIGNED

    quieten()
    session = AioSession(profile=place.profile or None)
    style = {"true": "path", "false": "virtual"}.get(place.path_style)
    # AWS wants the bucket in the host's name; other servers rarely have such names
    style = style or ("path" if place.endpoint else "auto")
    return session, AioConfig(
        signature_version=UNSIGNED if place.is_anonymous else None,
        connect_timeout=CONNECT_TIMEOUT_S,
        read_timeout=READ_TIMEOUT_S,
        max_pool_connections=MAX_CONNECTIONS,
        retries={"total_max_attempts": 1, "mode": "standard"},
        # each upload carries a checksum that is signed; signing the bytes too would be to hash them twice
        s3={"addressing_style": style, "payload_signing_enabled": False},
        request_checksum_calculation="when_required",
        response_checksum_validation="when_required",
    )


def _extend_read_timeout(params: dict[str, Any], **_: Any) -> None:
    """Extend the read timeout for completing a multipart upload, during which some servers send nothing."""
    params["context"]["read_timeout"] = COMPLETION_SILENCE_S


def _trim(response_dict: dict[str, Any], **_: Any) -> None:
    """Strip the leading whitespace that some servers send, which XML does not allow before its declaration."""
    response_dict["body"] = response_dict["body"].lstrip()
