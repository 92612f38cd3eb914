"""Reads byte ranges of S3 objects with plain HTTP requests, signed by botocore and sent from the caller's thread.

A first batch needs dozens of ranges at once. Importing aiobotocore and creating a client takes five times as long as
importing the signer, and each range costs twice the CPU time with the client. Only success and transient failures are
handled here. For any other response, the caller falls back to the client, which follows redirects and interprets
errors.
"""

from __future__ import annotations

import ssl
import time
from http.client import HTTPException, HTTPResponse

from botocore.auth import S3SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.utils import get_environ_proxies

from distroml.runtime.datasets.stores.interface import Range
from distroml.runtime.datasets.stores.s3.connections import getting
from distroml.runtime.datasets.stores.s3.signing import Signing
from distroml.runtime.storage.stores.objects import Failure, Kind
from distroml.runtime.storage.stores.ranges import announced, wanted
from distroml.runtime.storage.stores.retrying import asked_wait_s, attempt_timeout_s

PIECE_BYTES = 96 * 1024
"""The size of each socket read, below the threshold at which ``malloc`` maps fresh memory."""

_NEEDS_CLIENT = Failure(Kind.REFUSED, "the request must go through the client")


def is_direct(url: str) -> bool:
    """Return whether ``url`` is reached without a proxy. Proxied requests are left to the full client."""
    return url.partition(":")[0] not in get_environ_proxies(url)


def get(
    url: str, signing: Signing, offset: int, length: int, silence_s: float, *, pays: bool
) -> Range | Failure:
    """Make one attempt to read a byte range. A non-transient failure means that the full client must be used.

    Args:
        silence_s: the attempt times out if the server sends nothing for this long.
        pays: the requester accepts the charges.
    """
    request = AWSRequest("GET", url, headers={"Range": wanted(offset, length)})
    if pays:
        request.headers["x-amz-request-payer"] = "requester"
    if signing.keys is not None:
        S3SigV4Auth(signing.keys, "s3", signing.region).add_auth(request)
    deadline_s = time.monotonic() + attempt_timeout_s(length)
    try:
        with getting(url, dict(request.headers.items()), silence_s) as response:
            return _receive(response, offset, length, deadline_s)
    except (ssl.SSLCertVerificationError, FileNotFoundError):
        return _NEEDS_CLIENT  # the client may know other authorities, or reports what is wrong
    except TimeoutError:
        return Failure(Kind.TRANSIENT, "it does not respond in time")
    except ConnectionRefusedError:
        return Failure(Kind.TRANSIENT, "it is unreachable")
    except (HTTPException, OSError):
        return Failure(Kind.TRANSIENT, "the connection failed")


def _receive(
    response: HTTPResponse, offset: int, length: int, deadline_s: float
) -> Range | Failure:
    if response.status == 429 or response.status >= 500:
        wait_s = asked_wait_s(response.headers.get("retry-after", ""), time.time())
        return Failure(Kind.TRANSIENT, f"it failed (HTTP {response.status})", wait_s)
    sizes = announced(response.headers, offset, length) if response.status in (200, 206) else None
    if sizes is None:
        return _NEEDS_CLIENT
    pieces, left = [], sizes[0]
    while left > 0:
        # Read whatever has arrived: a trickle must not keep the attempt alive.
        if not (piece := response.read1(min(left, PIECE_BYTES))):
            return Failure(Kind.TRANSIENT, "its response was truncated")
        pieces.append(piece)
        left -= len(piece)
        if left and time.monotonic() > deadline_s:
            return Failure(Kind.TRANSIENT, "it is too slow")
    return Range(b"".join(pieces), sizes[1])
