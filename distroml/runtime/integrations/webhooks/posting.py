"""The HTTP request of one webhook delivery attempt."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Sequence
from http import HTTPStatus
from typing import NamedTuple

import aiohttp

from distroml.errors import InvalidSpec
from distroml.model.webhooks import ANSWER_TIMEOUT_S, Delivery, DeliveryStatus
from distroml.runtime.integrations.webhooks.chats import chat_of, hint_for
from distroml.runtime.integrations.webhooks.destinations import address_refusal, checked_url
from distroml.runtime.integrations.webhooks.message import body_of, headers_of


class Attempt(NamedTuple):
    """The outcome of a delivery attempt. Users can read ``result``, so it never quotes the response body."""

    status: DeliveryStatus
    result: str
    retry_after_s: float = 0.0


class AllowedSockets:
    """An aiohttp socket factory that creates sockets only for allowed addresses.

    The address is checked at connect time, because a name may resolve differently on each lookup.
    """

    def __init__(self, allowed: Sequence[str]) -> None:
        self._allowed = allowed
        self.refusal: str | None = None
        self.made = 0

    def __call__(self, target: aiohttp.AddrInfoType) -> socket.socket:
        family, kind, protocol, _, address = target
        if refusal := address_refusal(address[0], address[1], self._allowed):
            self.refusal = refusal
            raise PermissionError(refusal)
        self.made += 1
        return socket.socket(family, kind, protocol)


async def post(
    delivery: Delivery,
    secrets: Sequence[str],
    allowed: Sequence[str],
    timeout_s: float = ANSWER_TIMEOUT_S,
) -> Attempt:
    """Make one attempt to deliver a notification. Proxies and redirects are not used, as they could lead anywhere."""
    sockets = AllowedSockets(allowed)
    try:
        url = checked_url(delivery.url, allowed)
        body = body_of(delivery, chat_of(url))
        async with (
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(socket_factory=sockets),
                timeout=aiohttp.ClientTimeout(total=timeout_s),
                headers=headers_of(delivery.delivery_id, body, secrets, time.time()),
            ) as session,
            session.post(url, data=body, allow_redirects=False) as response,
        ):
            attempt = _attempt_for(response.status, response.headers.get("Retry-After", ""))
            return attempt._replace(result=attempt.result + hint_for(url))
    except InvalidSpec as error:
        return Attempt(DeliveryStatus.FAILED, error.detail)
    except TimeoutError:
        return Attempt(DeliveryStatus.PENDING, f"no response within {timeout_s:g} s")
    except (aiohttp.ClientError, OSError, ValueError) as error:
        refusal = None if sockets.made else sockets.refusal
        return Attempt(DeliveryStatus.PENDING, refusal or cause_of(error))


def _attempt_for(status: int, retry_after: str) -> Attempt:
    result = f"responded with {status}"
    if 200 <= status < 300:
        return Attempt(DeliveryStatus.DELIVERED, result)
    if status == HTTPStatus.GONE:
        return Attempt(DeliveryStatus.FAILED, result)
    if 300 <= status < 400:
        return Attempt(DeliveryStatus.PENDING, f"{result}; redirects are not followed")
    return Attempt(
        DeliveryStatus.PENDING, result, float(retry_after) if retry_after.isdecimal() else 0.0
    )


def cause_of(error: Exception) -> str:
    """Describe a connection error for users, without quoting anything that the server sent."""
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return (
            "its certificate is not trusted; SSL_CERT_FILE of the nodes says which authorities are"
        )
    if isinstance(error, aiohttp.ClientSSLError):
        return "the TLS handshake failed"
    if isinstance(error, aiohttp.ClientConnectorDNSError | ValueError):
        return "its name cannot be resolved"
    if isinstance(error, aiohttp.ClientConnectorError):
        return (
            f"cannot connect: {os.strerror(error.errno) if error.errno else 'no address responds'}"
        )
    return "the connection broke, or the response is not HTTP"
