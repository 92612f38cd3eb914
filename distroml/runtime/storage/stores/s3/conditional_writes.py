"""Tests with the object ``PROBE`` whether a server honors ``If-None-Match: *``.

A single-request upload must honor it, or the store is refused. A multipart upload sends it with the
completion request, where some servers (older Ceph, NetApp StorageGRID) accept but ignore it. So
that is tested too, before the first large file.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Any

from distroml.runtime.storage.stores.interface import PROBE_CONTENT
from distroml.runtime.storage.stores.s3.client import Refused
from distroml.runtime.storage.stores.s3.errors import Kind


class Condition(Enum):
    """How the server treats ``If-None-Match`` when completing a multipart upload."""

    KEPT = "of two writers one fails"
    IGNORED = "the later writer replaces what is there"
    REFUSED = "such a request fails"


async def condition_of_parts(
    do: Callable[..., Awaitable[dict[str, Any]]],
    complete: Callable[..., Awaitable[dict[str, Any]]],
    key: str,
) -> Condition:
    """Try to replace the object ``key``, which is there, by one with the same content.

    Args:
        do: sends a request for the bucket.
        complete: sends the one that ends an upload.

    Raises:
        Refused: the test was inconclusive because a request failed.
    """
    begun = await do("create_multipart_upload", Key=key, ChecksumAlgorithm="SHA256")
    upload, ended = {"Key": key, "UploadId": begun["UploadId"]}, False
    checksum = base64.b64encode(hashlib.sha256(PROBE_CONTENT).digest()).decode()
    try:
        sent = await do(
            "upload_part", **upload, PartNumber=1, Body=PROBE_CONTENT, ChecksumSHA256=checksum
        )
        part = {"PartNumber": 1, "ETag": sent["ETag"], "ChecksumSHA256": checksum}
        await complete(**upload, MultipartUpload={"Parts": [part]}, IfNoneMatch="*")
        ended = True
        return Condition.IGNORED
    except Refused as refused:
        if refused.failure.kind is Kind.TAKEN:
            return Condition.KEPT
        if refused.failure.kind is Kind.REFUSED:
            return Condition.REFUSED
        raise
    finally:
        if not ended:
            with contextlib.suppress(Refused):
                await do("abort_multipart_upload", **upload)
