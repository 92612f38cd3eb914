"""Which host has which files, in the cluster and in a job."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from distroml.model import NodeStatus
from distroml.model import commands as c
from tests.builders import form, members
from tests.http.datasets import plant
from tests.http.node import Api, MemoryNode
from tests.runtime.datasets.samples import write_dataset
from tests.runtime.storage.blobs.world import BlobWorld

PATH = "/api/datasets/wiki/placement"
FILES, SAMPLES = 32, 4096


@pytest.fixture
async def directory(node: MemoryNode, world: BlobWorld, tmp_path: Path) -> Path:
    for name in "bc":
        node.register(name)
    directory = write_dataset("jsonl", tmp_path / "wiki", SAMPLES, FILES)
    await plant(node, world.blobs["a"], directory)
    return directory


def on_disk(directory: Path) -> list[tuple[str, int, int]]:
    return sorted((one.name, one.stat().st_size, SAMPLES // FILES) for one in directory.iterdir())


async def files_of(api: Api, host: str, **params: Any) -> list[dict[str, Any]]:
    files, at = [], 0
    while at is not None:
        page = (await api.get(PATH, params={"host": host, "n": 4, "at": at, **params})).json
        assert len(page["files"]) <= 4
        files, at = files + page["files"], page["next_at"]
    return files


async def submitted(api: Api, dataset: str = "wiki") -> str:
    resources = {"workers": 4, "min_workers": 1}
    spec = {"entrypoint": "my:Adapter", "dataset": dataset, "resources": resources}
    return str((await api.call("POST", "/api/jobs", json=spec)).json["job_id"])


async def test_the_pages_of_all_hosts_have_each_file_once(api: Api, directory: Path) -> None:
    page = (await api.get(PATH)).json
    assert (page["dataset"], page["total_files"], page["files"]) == ("wiki@1", FILES, [])
    assert [(one["node"], one["files"]) for one in page["hosts"]] == [
        ("a", 11),
        ("b", 11),
        ("c", 10),
    ]
    found = []
    for host in page["hosts"]:
        files = await files_of(api, host["node"])
        assert sum(one["size_bytes"] for one in files) == host["size_bytes"]
        found += [(one["name"], one["size_bytes"], one["samples"]) for one in files]
    assert sorted(found) == on_disk(directory)


@pytest.mark.usefixtures("directory")
async def test_hosts_keep_their_files_when_another_is_lost(api: Api, node: MemoryNode) -> None:
    before = await files_of(api, "a")
    for name, hosts in (("b", 2), ("c", 1), ("a", 0)):
        after = await files_of(api, "a")
        assert all(one in after for one in before)
        node.apply(c.SetNodeStatus(name=name, incarnation=1, status=NodeStatus.LOST, reason=""))
        assert len((await api.get(PATH)).json["hosts"]) == hosts
        before = after
    assert len(before) == FILES


async def test_a_job_reads_by_its_table_and_from_the_version_that_it_pinned(
    api: Api, node: MemoryNode, world: BlobWorld, directory: Path, tmp_path: Path
) -> None:
    job_id = await submitted(api)
    await plant(node, world.blobs["a"], write_dataset("jsonl", tmp_path / "newer"))
    node.apply(form(job_id, 1, members("a", "b", "c"), owners=(2, 0, 1, 2)))
    page = (await api.get(PATH, params={"job": job_id})).json
    assert (page["dataset"], page["job_id"], page["generation"]) == ("wiki@1", job_id, 1)
    assert [(one["node"], one["shards"], one["files"]) for one in page["hosts"]] == [
        ("a", [1], 8),
        ("b", [2], 8),
        ("c", [0, 3], 16),
    ]
    files = [one for host in "abc" for one in await files_of(api, host, job=job_id)]
    found = [(one["name"], one["size_bytes"], one["samples"]) for one in files]
    assert sorted(found) == on_disk(directory)


async def test_a_job_may_have_more_shards_than_its_dataset_has_samples(
    api: Api, node: MemoryNode, world: BlobWorld, tmp_path: Path
) -> None:
    node.register("b")
    await plant(node, world.blobs["a"], write_dataset("jsonl", tmp_path / "wiki", 1, 1))
    job_id = await submitted(api)
    node.apply(form(job_id, 1, members(*"aaab")))
    hosts = (await api.get(PATH, params={"job": job_id})).json["hosts"]
    assert hosts[0]["files"] == 1
    assert hosts[1]["shards"] == [3]


@pytest.mark.usefixtures("directory")
async def test_what_cannot_be_answered_says_why(api: Api, node: MemoryNode) -> None:
    queued, other = await submitted(api), node.submit()
    node.form(other)
    for params, status, said in [
        ({"host": "x"}, 404, "'x' is no live node with slots"),
        ({"job": "job-none"}, 404, "There is no job 'job-none'"),
        ({"job": queued}, 409, "has had no workers yet"),
        ({"job": other}, 404, "names no registered dataset"),
        ({"n": 1001}, 400, "1000"),
    ]:
        reply = await api.get(PATH, params=params)
        assert (reply.status, said in reply.json["detail"]) == (status, True), reply.json
