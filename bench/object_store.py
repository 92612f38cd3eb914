"""Compares a checkpoint upload to S3 with a bare aiobotocore multipart upload of the same size.

The server is moto in a separate process, which is the bottleneck for both. The result shows the store's overhead, not
its throughput on a fast network. Both uploads have the same priority here. In a worker, uploads deliberately have a
lower priority than training, and are slower when cores are scarce.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.processes import Broken
from distroml.model.reports import DataCursor, ShardFact
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.checkpoint.writer import ShardIdentity, ShardWriter
from distroml.runtime.storage import thread_priority
from distroml.runtime.storage.stores.s3.store import S3Store
from distroml.spec.store_urls import StoreSettings, parse_store

BUCKET = "bench"
PART_BYTES = 16 * 1024 * 1024
IN_FLIGHT = 8
START_TIMEOUT_S = 60.0
_KEYS = ("bench", "bench-secret")


class Uploads:
    """An in-memory state that can be uploaded with DistroML or with bare aiobotocore.

    Args:
        place: the directory for the credentials file.
    """

    def __init__(self, endpoint: str, place: Path, size_bytes: int) -> None:
        self._endpoint = endpoint
        thread_priority.NICENESS = 0
        credentials = place / "credentials"
        credentials.touch(0o600)
        credentials.write_text(
            f"[default]\naws_access_key_id = {_KEYS[0]}\naws_secret_access_key = {_KEYS[1]}\n"
        )
        url = parse_store(f"s3://{BUCKET}/ours?endpoint={endpoint}", "store")
        self.store = S3Store(url, StoreSettings(s3_credentials_file=str(credentials)))
        count = max(1, size_bytes // PART_BYTES)
        self._state = memoryview(bytearray(os.urandom(PART_BYTES) * count))
        self.size_bytes = len(self._state)
        self._facts: list[ShardFact] = []
        self._problems: list[str] = []
        self._writer = ShardWriter(
            self.store,
            lambda _, fact: self._facts.append(fact),
            lambda _, step, reason: self._problems.append(reason),
        )

    def ours(self, step: int) -> float:
        """Write the state as a shard and return the seconds until it is durable, including hashing for the manifest."""
        tensors = [
            TensorBytes(
                f"model.{begin}", "F32", (PART_BYTES // 4,), self._state[begin : begin + PART_BYTES]
            )
            for begin in range(0, self.size_bytes, PART_BYTES)
        ]
        me = ShardIdentity(
            job_id="bench",
            run_id="run",
            generation=1,
            rank=0,
            world_size=1,
            strategy="data_parallel",
            backend="gloo",
        )
        began = time.perf_counter()
        self._writer.write(me, step, DataCursor(0, step), tensors, {})
        self._writer.wait()
        seconds = time.perf_counter() - began
        if self._problems:
            raise Broken(self._problems[0])
        self.store.delete("bench")
        return seconds

    async def bare(self, number: int) -> float:
        """Return the seconds that a multipart upload takes with aiobotocore's default settings."""
        async with self._client() as client:
            key = f"bare/{number}"
            free = asyncio.Semaphore(IN_FLIGHT)

            async def send(part: int) -> dict[str, Any]:
                async with free:
                    begin = (part - 1) * PART_BYTES
                    data = bytes(self._state[begin : begin + PART_BYTES])
                    response = await client.upload_part(
                        Bucket=BUCKET, Key=key, UploadId=upload, PartNumber=part, Body=data
                    )
                    return {"PartNumber": part, "ETag": response["ETag"]}

            began = time.perf_counter()
            upload = (await client.create_multipart_upload(Bucket=BUCKET, Key=key))["UploadId"]
            numbers = range(1, self.size_bytes // PART_BYTES + 1)
            parts = await asyncio.gather(*(send(part) for part in numbers))
            await client.complete_multipart_upload(
                Bucket=BUCKET, Key=key, UploadId=upload, MultipartUpload={"Parts": parts}
            )
            seconds = time.perf_counter() - began
            await client.delete_object(Bucket=BUCKET, Key=key)
            return seconds

    async def make_bucket(self) -> None:
        async with self._client() as client:
            await client.create_bucket(Bucket=BUCKET)

    def _client(self) -> Any:
        from aiobotocore.session import get_session

        return get_session().create_client(
            "s3",
            endpoint_url=self._endpoint,
            region_name="us-east-1",
            aws_access_key_id=_KEYS[0],
            aws_secret_access_key=_KEYS[1],
        )


@asynccontextmanager
async def uploads(place: Path, size_bytes: int) -> AsyncIterator[Uploads]:
    """Run an S3 server with a bucket, and yield an ``Uploads`` for it."""
    async with moto(place) as endpoint:
        uploader = Uploads(endpoint, place, size_bytes)
        await uploader.make_bucket()
        yield uploader


@asynccontextmanager
async def moto(place: Path) -> AsyncIterator[str]:
    """Run an S3 server process that logs into the directory ``place``, and yield its URL."""
    with _free_port() as port:
        pass
    with (place / "moto.log").open("wb") as log:
        server = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port), stdout=log, stderr=log
        )  # fmt: skip
        try:
            await _until_it_listens(server, port)
            yield f"http://127.0.0.1:{port}"
        finally:
            with contextlib.suppress(ProcessLookupError):
                server.kill()
            await server.wait()


@contextlib.contextmanager
def _free_port() -> Iterator[int]:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        yield probe.getsockname()[1]


async def _until_it_listens(server: asyncio.subprocess.Process, port: int) -> None:
    deadline = time.monotonic() + START_TIMEOUT_S
    while time.monotonic() < deadline:
        if server.returncode is not None:
            raise Broken("moto did not start; is the extra 'dev' installed?")
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", port)
        except OSError:
            await asyncio.sleep(0.05)
        else:
            writer.close()
            return
    raise Broken(f"moto did not listen within {START_TIMEOUT_S:g} s")
