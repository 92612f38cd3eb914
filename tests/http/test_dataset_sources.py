"""Requests that name a repository of Hugging Face, or a bucket that is public or paid for."""

from __future__ import annotations

import pytest

from distroml.model.accounts import Role
from tests.consensus.dataset_commands import indexed, register
from tests.http.callers import add_project, headers_of
from tests.http.node import Api, MemoryNode
from tests.http.routes.test_datasets import KEY, at_level, post
from tests.runtime.datasets.cache.server.conftest import hub as hub
from tests.runtime.datasets.cache.server.hub_server import URL, Hub, Reply

SOURCES = [f"{URL}@{'0' * 40}", "s3://bucket?anonymous=true", "s3://bucket?requester_pays=true"]
WISH = {"name": "wiki", "url": URL}


async def test_the_task_has_the_commit_and_a_retry_does_not_ask_the_hub(api: Api, hub: Hub) -> None:
    commit = hub.commit({"a.jsonl": "{}"})
    first, again = [await post(api, "/api/datasets", WISH, **KEY) for _ in range(2)]
    assert (first.json["url"], again.json) == (f"{URL}@{commit}", first.json)
    assert len(hub.api.seen) == 1


async def test_what_the_hub_answers_is_told_at_once(api: Api, node: MemoryNode, hub: Hub) -> None:
    missing = await post(api, "/api/datasets", WISH)
    assert (missing.status, "no such repository" in missing.json["detail"]) == (422, True)
    hub.api.faults.append(Reply(429))
    assert (await post(api, "/api/datasets", WISH)).json["type"] == "/problems/data-away"
    assert not node.state().jobs


async def test_the_hub_is_asked_only_for_what_the_project_may_read(
    api: Api, node: MemoryNode, hub: Hub
) -> None:
    hub.commit({"a.jsonl": "{}"})
    add_project(node, "vision", stores=("hf://datasets/acme", "file:///data"))
    member = headers_of(node, vision=Role.ADMIN)
    other = await post(api, "/api/datasets", WISH | {"url": "hf://datasets/x/wiki"}, **member)
    assert (other.status, hub.api.seen) == (403, [])
    assert (await post(api, "/api/datasets", WISH, **member)).status == 202
    job = {"checkpointing": {"store": "file:///data/saved"}}
    assert (await post(api, "/api/jobs", job, **member)).status == 201


@pytest.mark.parametrize("url", SOURCES)
async def test_prepare_asks_for_a_place_that_can_be_written(
    api: Api, node: MemoryNode, url: str
) -> None:
    register(node.apply, indexed(url=url))
    wish = {"as": "clean", "transform": "a:b"}
    for to, said in ((None, "Give --to"), (URL, "only be read"), (SOURCES[1], "only be read")):
        refused = (await post(api, "/api/datasets/wiki/prepare", wish | {"to": to})).json
        assert (refused["field"], said in refused["detail"]) == ("to", True)
    assert (await post(api, "/api/datasets/wiki/prepare", wish | {"to": "/data/c"})).status == 202


@pytest.mark.parametrize("url", SOURCES)
async def test_new_dataset_sources_are_refused_until_the_upgrade_finishes(
    api: Api, node: MemoryNode, hub: Hub, url: str
) -> None:
    add_project(node, "vision")
    requests = [
        ("POST", "/api/datasets", WISH | {"url": url}, "url"),
        ("POST", "/api/projects", {"name": "new", "stores": [url]}, "stores"),
        ("PATCH", "/api/projects/vision", {"stores": [url]}, "stores"),
    ]
    at_level(node, 9)
    for method, path, body, field in requests:
        refused = (await api.call(method, path, json=body)).json
        assert (refused["type"], refused["field"]) == ("/problems/not-built", field)
    at_level(node, 10)
    for method, path, body, _ in requests:
        assert (await api.call(method, path, json=body)).status < 300
