"""A local S3 server for benchmarks, with uploads, client settings and a traffic meter per host."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from pathlib import Path

from bench.object_store import moto
from chaos.object_proxy import Asked, Harm, ObjectProxy

BUCKET, REGION = "data", "us-east-1"
KEY, SECRET = "bench", "bench-secret"


class Bucket:
    """A new bucket on an S3 server."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        self._client = import_module("boto3").client(
            "s3",
            endpoint_url=endpoint,
            region_name=REGION,
            aws_access_key_id=KEY,
            aws_secret_access_key=SECRET,
        )
        self._client.create_bucket(Bucket=BUCKET)
        self._prefixes: set[str] = set()

    async def holding(self, directory: Path) -> str:
        """Upload a directory's files, unless that was already done, and return their URL."""
        if directory.name not in self._prefixes:
            await asyncio.to_thread(self._put, directory)
            self._prefixes.add(directory.name)
        return f"s3://{BUCKET}/{directory.name}"

    def _put(self, directory: Path) -> None:
        for path in directory.iterdir():
            key = f"{directory.name}/{path.name}"
            self._client.put_object(Bucket=BUCKET, Key=key, Body=path.read_bytes())


@asynccontextmanager
async def bucket_at(place: Path) -> AsyncIterator[Bucket]:
    """Run an S3 server that logs into the directory ``place``, and yield an empty bucket."""
    async with moto(place) as endpoint:
        yield Bucket(endpoint)


def leading_to(endpoint: str) -> dict[str, str]:
    """Return the environment variables that point every library's S3 client at this endpoint only."""
    names = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "S3_ENDPOINT_URL", "DISTROML_S3_ENDPOINT")
    return dict.fromkeys(names, endpoint) | {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


class Meter(ObjectProxy):
    """A proxy that counts the bytes one host downloads, independently of the host's own metrics."""

    def __init__(self, upstream: str) -> None:
        self._answers: list[tuple[float, int]] = []
        super().__init__(upstream)

    def harm_of(self, asked: Asked) -> Harm:
        """Count the bytes of the response without changing it."""
        return Harm(change=self._count)

    def _count(self, body: bytes) -> bytes:
        self._answers.append((time.time(), len(body)))
        return body

    def bytes_between(self, begin_s: float, end_s: float) -> int:
        """Return the number of response bytes between two Unix times."""
        return sum(size for at_s, size in list(self._answers) if begin_s <= at_s < end_s)
