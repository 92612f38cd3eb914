"""Uploads of code, and submits that name it."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import NodeStatus, trees
from distroml.runtime.storage.peers import replication
from tests.http.node import Api, Reply
from tests.runtime.storage.blobs.world import FILES, LARGE, BlobWorld, tree_with, upload_of

pytestmark = pytest.mark.usefixtures("world")

TREE = trees.encode(tree_with(FILES))
NAME = trees.name_of(TREE)
SCRIPT = FILES["train.py"]


async def offer(api: Api, tree: bytes = TREE) -> Any:
    headers = {"Content-Type": "application/json"}
    return (await api.call("POST", "/api/code", data=io.BytesIO(tree), headers=headers)).json


async def put(api: Api, body: bytes) -> Any:
    return (await api.call("PUT", f"/api/code/{NAME}", data=io.BytesIO(body))).json


async def submit(api: Api, code: str = NAME, **more: Any) -> Reply:
    return await api.call("POST", "/api/jobs", json={"script": "train.py", "code": code, **more})


async def test_code_is_sent_once_in_as_many_requests_as_it_takes(
    api: Api, world: BlobWorld
) -> None:
    offered = await offer(api)
    assert (offered["name"], offered["files"], len(offered["missing"])) == (NAME, 3, 3)
    assert (await put(api, upload_of(LARGE, b"")))["missing"] == [trees.name_of(SCRIPT)]
    assert (await submit(api)).json["type"] == "/problems/code-missing"
    assert (await put(api, upload_of(SCRIPT)))["missing"] == []
    assert len(world.having(*FILES.values())) == 2
    reads = world.record_reads()
    assert (await offer(api))["missing"] == []
    assert (await submit(api)).status == 201
    assert reads == []
    edited = await offer(api, trees.encode(tree_with(FILES | {"train.py": b"edited"})))
    assert edited["missing"] == [trees.name_of(b"edited")]


async def test_what_another_node_has_is_not_sent_again(
    api: Api, world: BlobWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("distroml.runtime.storage.blobs.transfer.sources.ENOUGH_S", 20.0)
    world.write("c", FILES)
    assert (await offer(api))["missing"] == []


async def test_code_may_be_submitted_at_another_node(api: Api, world: BlobWorld) -> None:
    world.write("c", FILES)
    assert (await submit(api, checkpointing={"replicas": 3})).status == 201
    assert world.having(*FILES.values()) == "abc"


async def test_no_job_is_taken_while_its_code_is_on_one_node(
    api: Api, world: BlobWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replication, "TIMEOUT_S", 0.01)
    world.write("a", FILES)
    world.wires.cut("a")
    refused = await submit(api, checkpointing={"replicas": 1})
    assert refused.status == 503
    assert "only on node 'a'" in refused.json["detail"]
    assert not api.node.state().jobs


async def test_a_draining_node_takes_the_copy_where_no_other_can(
    api: Api, world: BlobWorld
) -> None:
    world.write("a", FILES)
    for node in "bc":
        world.set_status(node, NodeStatus.DRAINING)
    assert (await submit(api)).status == 201
    assert len(world.having(LARGE)) == 2


async def test_a_file_that_was_damaged_here_is_asked_for_again(api: Api, world: BlobWorld) -> None:
    world.write("a", FILES)
    world.damage("a", SCRIPT)
    assert (await submit(api)).json["type"] == "/problems/code-missing"
    assert (await offer(api))["missing"] == [trees.name_of(SCRIPT)]


@pytest.mark.parametrize(
    ("code", "told"),
    [
        (".", "Send the directory first"),
        (NAME, "Send it again"),
        (trees.name_of(SCRIPT), "not a list of files"),
    ],
)
async def test_a_job_needs_uploaded_code(api: Api, world: BlobWorld, code: str, told: str) -> None:
    world.disk("a").put_bytes(SCRIPT)
    refused = await submit(api, code)
    assert (refused.status, refused.json["field"]) == (422, "code")
    assert told in refused.json["detail"]
    assert not api.node.state().jobs


BAD_UPLOADS = {
    "must begin with a line": SCRIPT,
    "has no blob": upload_of(b"something else"),
    "sent twice": upload_of(SCRIPT, SCRIPT),
    "ends in the middle": upload_of(LARGE)[:-1],
    "'train.py' has different contents": upload_of(SCRIPT)[:-1] + b"!",
    "'out/model.pt' has different contents": upload_of(LARGE)[:-4] + b"edit",
}


@pytest.mark.parametrize("told", BAD_UPLOADS)
async def test_a_wrong_upload_leaves_nothing(api: Api, world: BlobWorld, told: str) -> None:
    await offer(api)
    refused = await put(api, BAD_UPLOADS[told])
    assert refused["status"] == 400
    assert told in refused["detail"]
    assert list(world.disk("a").listing()) == [NAME]


async def test_files_are_taken_only_for_code_that_was_offered(api: Api) -> None:
    assert (await put(api, upload_of(SCRIPT)))["type"] == "/problems/code-missing"
    assert (await api.call("PUT", "/api/code/mine")).json["field"] == "name"


async def test_an_upload_that_stands_still_is_ended(api: Api) -> None:
    async def stalling() -> AsyncIterator[bytes]:
        yield upload_of(LARGE)[:1000]
        await asyncio.Event().wait()

    await offer(api)
    api.node.settings = replace(api.node.settings, upload_pause_s=0.05)
    assert (await api.call("PUT", f"/api/code/{NAME}", data=stalling())).status == 408


async def test_a_list_of_files_is_checked_and_has_its_own_limit(
    api: Api, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = await offer(api, trees.encode(tree_with({"../train.py": b""})))
    assert (refused["status"], refused["field"]) == (422, "entries[0]")
    long = TREE + b" " * api.node.settings.body_max_bytes
    assert (await offer(api, long))["name"] == NAME
    monkeypatch.setattr(trees, "MAX_TREE_BYTES", len(TREE) - 1)
    assert (await offer(api))["status"] == 413


async def test_nodes_of_an_older_version_hear_nothing_of_code(api: Api, world: BlobWorld) -> None:
    api.node.replica.state = replace(api.node.state(), level=3)
    sent: list[object] = []
    world.wires.tamper = lambda sender, target, message: sent.append(message)
    for refused in (await offer(api), (await submit(api)).json):
        assert "distroml upgrade finish" in refused["detail"]
    assert sent == []
