"""Tests with the object ``PROBE`` whether a server honors ``If-None-Match: *``.

A single-request upload must honor it, or the store is refused. A multipart upload sends it with the
completion request, where some servers (older Ceph, NetApp StorageGRID) accept but ignore it. So
that is tested too, before the first large file.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
from enum import Enum

from distroml.runtime.storage.stores.interface import PROBE_CONTENT
from distroml.runtime.storage.stores.objects import Kind, Refused
from distroml.runtime.storage.stores.s3.bucket import S3Bucket


class Condition(Enum):
    """How the server treats ``If-None-Match`` when completing a multipart upload."""

    KEPT = "of two writers one fails"
    IGNORED = "the later writer replaces what is there"
    REFUSED = "such a request fails"


async def condition_of_parts(bucket: S3Bucket, key: str) -> Condition:
    """Probe whether the server honors ``If-None-Match`` for multipart uploads.

    The probe tries to overwrite the existing object ``key`` with identical contents.

    Raises:
        Refused: the test was inconclusive because a request failed.
    """
    created = await bucket.do("create_multipart_upload", Key=key, ChecksumAlgorithm="SHA256")
    upload, ended = {"Key": key, "UploadId": created["UploadId"]}, False
    checksum = base64.b64encode(hashlib.sha256(PROBE_CONTENT).digest()).decode()
    try:
        sent = await bucket.do(
            "upload_part", **upload, PartNumber=1, Body=PROBE_CONTENT, ChecksumSHA256=checksum
        )
        part = {"PartNumber": 1, "ETag": sent["ETag"], "ChecksumSHA256": checksum}
        await bucket.complete(**upload, MultipartUpload={"Parts": [part]}, IfNoneMatch="*")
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
                await bucket.do("abort_multipart_upload", **upload)
