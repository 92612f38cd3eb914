"""Previews through the API, each with its real process."""

from __future__ import annotations

import asyncio
import gzip
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from distroml.errors import DataAway, TooManyRequests
from distroml.model.datasets.dataset import DatasetVersion, resolve
from distroml.node.services import dataset_previews
from distroml.node.services.dataset_previews import Previews
from distroml.runtime.datasets.index import Span
from distroml.runtime.datasets.previews import making
from distroml.runtime.datasets.previews.documents import Wanted
from distroml.runtime.datasets.stores.interface import Supply
from tests.http.datasets import plant
from tests.http.node import Api, MemoryNode
from tests.runtime.datasets.samples import write_dataset
from tests.runtime.storage.blobs.world import BlobWorld

SAMPLES = "/api/datasets/wiki/samples"
WAIT_S = 60.0


@pytest.fixture
async def wiki(node: MemoryNode, world: BlobWorld, tmp_path: Path) -> Path:
    await plant(node, world.blobs["a"], write_dataset("text", tmp_path / "wiki"))
    return tmp_path / "wiki"


@pytest.fixture
def processes(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.subprocess.Process]:
    """Return a list that records each subprocess that is started."""
    started, start = [], asyncio.create_subprocess_exec

    async def noted(*arguments: str, **options: object) -> asyncio.subprocess.Process:
        started.append(await start(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", noted)
    return started


@pytest.mark.integration
@pytest.mark.parametrize(
    ("format", "field", "kind"), [("parquet", "x", "array"), ("images", "image", "image")]
)
async def test_samples(
    api: Api, world: BlobWorld, tmp_path: Path, format: str, field: str, kind: str
) -> None:
    await plant(api.node, world.blobs["a"], write_dataset(format, tmp_path / "wiki"))
    page = (await api.get(f"{SAMPLES}?at=15&n=2")).json
    assert (page["dataset"], page["truncated"]) == ("wiki@1", False)
    assert [(one["id"], one["number"]) for one in page["samples"]][1] == (16, 0)
    assert list(page["samples"][0]["values"]) == [one["name"] for one in page["fields"]]
    value = page["samples"][0]["values"][field]
    assert (value["kind"], bool(value["thumbnail"])) == (kind, kind == "image")


async def test_labels_have_names(api: Api, world: BlobWorld, tmp_path: Path) -> None:
    await plant(api.node, world.blobs["a"], write_dataset("images", tmp_path / "wiki", 2, 2))
    assert (await api.get("/api/datasets/wiki")).json["classes"] == ["part-00000", "part-00001"]


@pytest.mark.parametrize(
    ("query", "status", "field"),
    [
        ("n=101", 400, "n"),
        ("which=last", 400, "which"),
        ("seed=1", 400, "seed"),
        ("which=random&at=1", 400, "at"),
        ("at=64", 404, None),
    ],
)
async def test_bad_input(api: Api, wiki: Path, query: str, status: int, field: str | None) -> None:
    reply = await api.get(f"{SAMPLES}?{query}")
    assert (reply.status, reply.json.get("field")) == (status, field)


async def test_a_file_that_was_replaced_is_named(api: Api, wiki: Path) -> None:
    (wiki / "part-00000.txt").write_text("something else\n")
    reply = await api.get(SAMPLES)
    assert (reply.status, reply.json["title"]) == (422, "Dataset changed")
    assert "part-00000.txt" in reply.json["detail"]


async def test_decoding_has_a_limit_of_time(
    api: Api, wiki: Path, processes: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(making, "DECODE_LIMIT_S", 0.0)
    assert "Decoding takes more than" in (await api.get(SAMPLES)).json["detail"]
    assert [process.returncode for process in processes] == [-9]


@pytest.mark.integration
async def test_decoding_has_a_limit_of_memory(
    api: Api, world: BlobWorld, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (directory := tmp_path / "wiki").mkdir()
    (directory / "a.txt.gz").write_bytes(gzip.compress(b"a" * 2**20 + b"\n", 1) * 64)
    await plant(api.node, world.blobs["a"], directory)
    monkeypatch.setattr(making, "MEMORY_LIMIT_BYTES", 2**26)
    reply = await api.get(SAMPLES)
    assert (reply.status, reply.json["detail"][-27:]) == (422, "more than 64 MiB of memory.")


class Stalling:
    """A store that answers once it is released."""

    def __init__(self, node: MemoryNode) -> None:
        self.version = resolve(node.state().datasets, "default", "wiki")
        self.released, self.asked = threading.Event(), threading.Event()
        self._supply = node.datasets.supply(self.version)
        self.previews = Previews(node.datasets.index, self.supply)

    def supply(self, version: DatasetVersion) -> Supply:
        return self

    def fetch(self, span: Span) -> bytes:
        self.asked.set()
        assert self.released.wait(WAIT_S)
        return self._supply.fetch(span)

    def ask(self, at: int = 0) -> asyncio.Task:
        return asyncio.create_task(self.previews.preview(self.version, Wanted(at=at)))


@pytest.fixture
def store(node: MemoryNode, wiki: Path) -> Iterator[Stalling]:
    store = Stalling(node)
    yield store
    store.released.set()


async def test_a_store_that_stalls(
    store: Stalling, processes: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(making, "FETCH_LIMIT_S", 0.01)
    with pytest.raises(DataAway, match="did not arrive"):
        await store.ask()
    assert [process.returncode for process in processes] == [-9]


async def test_preview_processes_are_limited_and_stop_with_the_node(
    store: Stalling, processes: list
) -> None:
    asked = [store.ask(at) for at in range(8)]
    with pytest.raises(TooManyRequests):
        await store.ask(8)
    assert await asyncio.to_thread(store.asked.wait, WAIT_S)
    await store.previews.stop()
    await asyncio.wait(asked, timeout=WAIT_S)
    assert all(task.cancelled() for task in asked)
    assert 1 <= len(processes) <= dataset_previews.MAX_AT_ONCE
    assert {process.returncode for process in processes} == {-9}


@pytest.mark.integration
async def test_a_client_that_asks_again_gets_the_slow_preview_that_it_began(
    store: Stalling, processes: list, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dataset_previews, "SLOW_S", 0.0)
    impatient, patient = store.ask(), store.ask()
    assert await asyncio.to_thread(store.asked.wait, WAIT_S)
    impatient.cancel()
    store.released.set()
    assert len((await patient).samples) == 10
    assert await store.ask() is await patient
    assert len(processes) == 1
