"""What the tests of training on registered datasets share: a bucket that fails, jobs, and the record of their samples."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import botocore.session

from chaos.object_proxy import Asked, Harm, ObjectProxy
from distroml.client import AsyncClient, Json
from tests.runtime.storage.stores.object_server import ACCESS_KEY, BUCKET, SECRET_KEY, object_server

TIMEOUT_S = 300
RECORDING = "tests.integration.recording:Recording"
SAMPLES, BATCH = 129, 16
"""Two lanes, and a last batch of one sample, of which all shards but one have nothing."""
EPOCH_STEPS = 9
_HARMS = (Harm(answer=(503, "SlowDown")), Harm(delay_s=TIMEOUT_S, reset="answer"), Harm(cut=10))


class Bucket(ObjectProxy):
    """While it is unavailable, requests are refused, stall and are cut short in turn."""

    def __init__(self, upstream: str) -> None:
        self._left: dict[str, int] = {}
        self._changed = threading.Condition()
        self._owner = botocore.session.get_session().create_client(
            "s3",
            region_name="us-east-1",
            endpoint_url=upstream,
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=SECRET_KEY,
        )
        super().__init__(upstream)

    def put(self, directory: Path) -> str:
        """Upload the files of a directory under its name, and return their URL."""
        for file in filter(Path.is_file, directory.rglob("*")):
            key = str(file.relative_to(directory.parent))
            self._owner.put_object(Bucket=BUCKET, Key=key, Body=file.read_bytes())
        return f"s3://{BUCKET}/{directory.name}?endpoint={self.url}"

    def go_away(self, after: dict[str, int]) -> None:
        """``after``: by directory, how many more requests are served first."""
        with self._changed:
            self._left = dict(after)

    def come_back(self, *directories: str) -> None:
        """Without any: for all."""
        with self._changed:
            for name in directories or list(self._left):
                self._left.pop(name, None)
            self._changed.notify_all()

    def harm_of(self, asked: Asked) -> Harm | None:
        name = asked.target.removeprefix(f"/{BUCKET}").strip("/").partition("/")[0]
        with self._changed:
            if name not in self._left:
                return None
            self._left[name] -= 1
            left = self._left[name]
        return None if left >= 0 else _HARMS[left % len(_HARMS)]

    def delay(self, delay_s: float) -> None:
        with self._changed:
            self._changed.wait(delay_s)


@contextmanager
def bucket_server() -> Iterator[Bucket]:
    with object_server() as url:
        bucket = Bucket(url)
        try:
            yield bucket
        finally:
            bucket.come_back()
            bucket.close()


async def registered(client: AsyncClient, name: str, place: str | Path, **parsing: Any) -> Json:
    """The new version."""
    task = await client.add_dataset(name, place, workers=1, chunk_bytes=256, **parsing)
    task = await client.wait_for_dataset(task["job_id"], TIMEOUT_S)
    assert task["status"] == "done", task["reason"]
    version: Json = task["dataset"]
    return version


def spec_for(dataset: Any, *, workers: int = 2, epochs: int = 2, **fields: Any) -> Json:
    return {
        "dataset": dataset,
        "resources": {"workers": workers},
        "hyperparameters": {"batch_size": BATCH, "epochs": epochs},
        "checkpointing": {"enabled": False},
        "seed": 7,
        **fields,
    }


async def recording(client: AsyncClient, spec: Json, signs: Path, **variables: object) -> str:
    """Submit a job of ``Recording``."""
    await asyncio.to_thread(signs.mkdir)
    env = {name: str(value) for name, value in {"SIGNS": signs, **variables}.items()}
    return str((await client.submit({"entrypoint": RECORDING, "env": env} | spec))["job_id"])


async def script(client: AsyncClient, source: str, signs: Path, **fields: Any) -> str:
    (code := signs / "code").mkdir(parents=True)
    (code / "train.py").write_text(source)
    spec = {"script": "python train.py", "standby": False, "env": {"SIGNS": str(signs)}, **fields}
    return str((await client.submit(spec | {"code": await client.upload_code(code)}))["job_id"])


async def completed(client: AsyncClient, job_id: str) -> Json:
    job = await client.wait(job_id, timeout_s=TIMEOUT_S)
    assert job["status"] == "COMPLETED", job["reason"]
    return job


async def failures(client: AsyncClient, job_id: str) -> list[str]:
    """The reason of each incident."""
    return [one["reason"] for one in (await client.incidents(job_id))["incidents"]]


async def data_waits(client: AsyncClient, job_id: str) -> list[float]:
    """The metric of each step."""
    (series,) = (await client.metrics(job_id, name="data_wait"))["series"]
    return list(series["values"])


def bits(job: Json) -> tuple[str, str]:
    return job["result"]["state_digest"], job["result"]["sample_digest"]


def steps_in(signs: Path) -> list[list[int]]:
    """The samples of each step, by the job's own record. A shard that was computed again must have had the same ones."""
    shards: dict[int, dict[int, list[int]]] = defaultdict(dict)
    for step, shard, numbers in map(json.loads, (signs / "record").read_text().splitlines()):
        assert shards[step].setdefault(shard, numbers) == numbers, (step, shard)
    assert sorted(shards) == list(range(len(shards)))
    return [
        [number for _, numbers in sorted(shards[step].items()) for number in numbers]
        for step in sorted(shards)
    ]


def assert_each_once(steps: list[list[int]], epochs: int) -> None:
    """Each epoch has each sample once, and an order of its own."""
    assert len(steps) == epochs * EPOCH_STEPS
    by_epoch = [
        tuple(number for step in steps[first : first + EPOCH_STEPS] for number in step)
        for first in range(0, len(steps), EPOCH_STEPS)
    ]
    assert [sorted(one) for one in by_epoch] == [list(range(SAMPLES))] * epochs
    assert len(set(by_epoch)) == epochs
