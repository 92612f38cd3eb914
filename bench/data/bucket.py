"""S3 on loopback: putting files there, the variables that lead to it, and counting what it gives to a host."""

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
    """One bucket of a server."""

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
        """The URL of a copy of the directory's files."""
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
    """An empty one, of a server whose log is in ``place``."""
    async with moto(place) as endpoint:
        yield Bucket(endpoint)


def leading_to(endpoint: str) -> dict[str, str]:
    """The variables with which each side's client asks this server, and no other."""
    names = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "S3_ENDPOINT_URL", "DISTROML_S3_ENDPOINT")
    return dict.fromkeys(names, endpoint) | {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": REGION,
        "AWS_EC2_METADATA_DISABLED": "true",
    }


class Meter(ObjectProxy):
    """One host's way to the server. What it fetched is counted here, and not taken from its own word."""

    def __init__(self, upstream: str) -> None:
        self._answers: list[tuple[float, int]] = []
        super().__init__(upstream)

    def harm_of(self, asked: Asked) -> Harm:
        """None that changes anything."""
        return Harm(change=self._count)

    def _count(self, body: bytes) -> bytes:
        self._answers.append((time.time(), len(body)))
        return body

    def bytes_between(self, begin_s: float, end_s: float) -> int:
        """Of the answers between two Unix times."""
        return sum(size for at_s, size in list(self._answers) if begin_s <= at_s < end_s)
