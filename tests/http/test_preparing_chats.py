"""The options for chats while nodes of two versions share a log."""

from __future__ import annotations

import json

import pytest
from blake3 import blake3

from distroml.http.handling import writes
from distroml.model.datasets.task_jobs import KEY_CHARACTERS, ORDER_VARIABLE
from tests.consensus.dataset_commands import register
from tests.http.node import Api, MemoryNode
from tests.http.routes.test_datasets import KEY, at_level, post
from tests.runtime.storage.blobs.world import BlobWorld

PATH = "/api/datasets/wiki/prepare"
AT_LEVEL_9 = {
    "code": None,
    "transform": "a:b",
    "tokenizer": None,
    "context": None,
    "field": None,
    "eos": None,
    "lot_bytes": 32 * 2**20,
}


@pytest.mark.parametrize("option", [{"chat": "t.json"}, {"isolate": True}])
async def test_chat_options_are_refused_until_the_upgrade_finishes(
    api: Api, node: MemoryNode, world: BlobWorld, option: dict[str, object]
) -> None:
    register(node.apply)
    wish = {
        "as": "new",
        "tokenizer": "t.json",
        "code": world.write("a", {"t.json": b"{}"}),
        **option,
    }
    at_level(node, 9)
    refused = (await post(api, PATH, wish)).json
    assert (refused["type"], refused["field"]) == ("/problems/not-built", *option)
    at_level(node, 10)
    job = node.job((await post(api, PATH, wish)).json["job_id"])
    assert json.loads(job.spec.env[ORDER_VARIABLE])["preparation"].items() >= option.items()


async def test_unset_chat_options_keep_the_order_location_and_request_hash(
    api: Api, node: MemoryNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashed, digest = [], writes.request_digest
    monkeypatch.setattr(
        writes, "request_digest", lambda what, body: hashed.append(body) or digest(what, body)
    )
    register(node.apply)
    task = (await post(api, PATH, {"as": "new", "transform": "a:b"}, **KEY)).json
    order = json.loads(node.job(task["job_id"]).spec.env[ORDER_VARIABLE])
    assert order["preparation"] == AT_LEVEL_9

    def compact(value: object) -> bytes:
        return json.dumps(value, separators=(",", ":")).encode()

    key = blake3(compact([order["source"]["digest"], AT_LEVEL_9])).hexdigest()[:KEY_CHARACTERS]
    assert order["url"].endswith(f"/new-{key}")
    assert set(hashed) == {compact(AT_LEVEL_9 | {"as": "new", "to": None, "workers": None})}
