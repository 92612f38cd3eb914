"""The routes of datasets and their tasks, and jobs that name datasets."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from distroml.http.handling.writes import request_digest
from distroml.model import commands as c
from distroml.model import levels
from distroml.model.accounts import Role
from distroml.model.commands.datasets import FinishDatasetTask
from distroml.model.datasets.dataset import Parsing
from distroml.model.datasets.task_jobs import ORDER_VARIABLE
from distroml.runtime.datasets.index import decode
from tests.builders import checkpoint
from tests.consensus.dataset_commands import EXTENT, complete, indexed, register, start
from tests.http.callers import add_project, headers_of
from tests.http.datasets import plant
from tests.http.node import Api, MemoryNode, Reply
from tests.runtime.storage.blobs.world import BlobWorld

WIKI = {"name": "wiki", "url": "/data/wiki"}
KEY = {"Idempotency-Key": "once"}


async def post(api: Api, path: str, body: Any, **headers: str) -> Reply:
    return await api.call("POST", path, json=body, headers=headers)


def pins(reply: Reply) -> list[tuple[str, float]]:
    assert reply.status == 201, reply.json
    return [(one["dataset"], one["weight"]) for one in reply.json["datasets"]]


def at_level(node: MemoryNode, level: int) -> None:
    node.replica.state = replace(node.state(), level=level)


class TestTasks:
    async def test_from_the_request_to_the_version(self, api: Api, node: MemoryNode) -> None:
        node.register("b")
        node.register("c", slots=0)
        started = await post(api, "/api/datasets", WIKI | {"url": "/data//wiki/"}, **KEY)
        task, job_id = started.json, started.json["job_id"]
        assert (started.status, task["status"], task["url"]) == (
            202,
            "running",
            "file:///data/wiki",
        )
        assert node.job(job_id).spec.resources.workers == 2
        complete(node.apply, job_id)
        node.apply(FinishDatasetTask(job_id=job_id, indexed=indexed(), notes=("passed over",)))
        done = (await api.get(started.headers["Location"])).json
        assert (done["status"], done["notes"]) == ("done", ["passed over"])
        assert (done["dataset"]["reference"], done["dataset"]["samples"]) == ("wiki@1", 64_000)
        assert (await api.get("/api/datasets")).json == {
            "datasets": [done["dataset"]],
            "tasks": [done],
        }
        again = await post(api, "/api/datasets", WIKI | {"url": "/data//wiki/"}, **KEY)
        assert (again.json, again.headers["Idempotent-Replayed"]) == (done, "true")

    @pytest.mark.parametrize(
        ("change", "field", "said"),
        [
            ({"name": "digits"}, "name", "built-in"),
            ({"name": "wiki@2"}, "name", "numbers the versions"),
            ({"name": "my data"}, "name", "letters, digits"),
            ({"url": "data/wiki"}, "url", "absolute path"),
            ({"url": "s3://me:hunter2@bucket/wiki"}, "url", "credentials"),
            ({"parsing": {"format": "xml"}}, "parsing.format", "xml"),
            ({"format": "jsonl"}, "format", "its fields are"),
            ({"total_samples": 0}, "total_samples", ">= 1"),
        ],
    )
    async def test_bad_input(self, api: Api, change: dict[str, Any], field: str, said: str) -> None:
        reply = await post(api, "/api/datasets", WIKI | change)
        assert (reply.json["field"], api.node.state().jobs) == (field, {})
        assert said in reply.json["detail"]
        assert b"hunter2" not in reply.body

    async def test_members_stay_within_the_stores_of_their_project(
        self, api: Api, node: MemoryNode
    ) -> None:
        add_project(node, "vision", stores=("local", "file:///data/vision"))
        register(node.apply, project="vision")  # by an administrator, elsewhere
        member = headers_of(node, vision=Role.ADMIN)
        for url, status in (("/data/vision/a", 202), ("/data/vision2", 403), ("/data", 403)):
            reply = await post(api, "/api/datasets", WIKI | {"url": url}, **member)
            assert reply.status == status, url
        assert (await post(api, "/api/datasets/wiki/verify", {}, **member)).status == 202
        wish = {"as": "clean", "transform": "a:b"}
        beside = await post(api, "/api/datasets/wiki/prepare", wish, **member)
        assert (beside.status, beside.json["field"]) == (403, "to")
        own = await post(
            api, "/api/datasets/wiki/prepare", wish | {"to": "/data/vision/c"}, **member
        )
        assert (own.json["kind"], own.json["name"]) == ("prepare", "clean")

    @pytest.mark.parametrize(
        ("kind", "wish"), [("verify", {}), ("prepare", {"as": "clean", "transform": "a:b"})]
    )
    async def test_a_retry_has_its_first_outcome_when_the_source_is_gone(
        self, api: Api, node: MemoryNode, kind: str, wish: dict[str, Any]
    ) -> None:
        register(node.apply)
        own, other = (headers_of(node, Role.ADMIN) for _ in range(2))
        path, own = f"/api/datasets/wiki/{kind}", own | KEY
        job_id = (await post(api, path, wish, **own)).json["job_id"]
        await api.call("DELETE", f"/api/jobs/{job_id}", headers=other)
        assert (await api.call("DELETE", "/api/datasets/wiki", headers=other)).status == 204

        again = await post(api, path, wish, **own)
        assert (again.status, again.json.get("job_id")) == (202, job_id)
        assert again.headers["Idempotent-Replayed"] == "true"
        assert (await post(api, path, wish | {"workers": 2}, **own)).status == 404
        assert (await post(api, path, wish, **other, **KEY)).status == 404

    async def test_code_of_a_preparation_is_secured_first(
        self, api: Api, node: MemoryNode, world: BlobWorld
    ) -> None:
        register(node.apply)
        wish = {"as": "tokens", "tokenizer": "t.json", "context": 8}
        absent = await post(api, "/api/datasets/wiki/prepare", wish | {"code": "0" * 64})
        assert absent.json["type"] == "/problems/code-missing"
        code = world.write("a", {"t.json": b"{}"})
        task = (await post(api, "/api/datasets/wiki@1/prepare", wish | {"code": code})).json
        assert node.job(task["job_id"]).code_bytes == 2
        assert len(world.having(b"{}")) == 2


class TestReads:
    async def test_a_version_with_what_its_index_says(
        self, api: Api, node: MemoryNode, world: BlobWorld, tmp_path: Path
    ) -> None:
        (directory := tmp_path / "wiki").mkdir()
        (directory / "a.jsonl").write_text('{"n": 1}\n{broken\n{"n": 2}\n')
        await plant(node, world.blobs["a"], directory, parsing=Parsing(on_error="skip"))
        shown = (await api.get("/api/datasets/wiki")).json
        assert (shown["samples"], shown["skipped"], shown["fields"][0]["name"]) == (2, 1, "n")
        assert [(one["file"], one["line"]) for one in shown["findings"]] == [("a.jsonl", 2)]
        assert decode((await api.get("/api/datasets/wiki@1/index")).body).digest == shown["digest"]

    @pytest.mark.parametrize(
        ("name", "said"),
        [
            ("wikki", "perhaps wiki was meant"),
            ("wiki@2", "does not exist; project 'default' has wiki@1"),
            ("wiki@latest", "names no version"),
            ("wiki?project=absent", "no project 'absent'"),
        ],
    )
    async def test_what_is_not_there(self, api: Api, name: str, said: str) -> None:
        register(api.node.apply)
        for method in ("GET", "DELETE"):
            reply = await api.call(method, f"/api/datasets/{name}")
            assert reply.status == 404
            assert said in reply.json["detail"]

    async def test_the_list_is_filtered(self, api: Api, node: MemoryNode) -> None:
        add_project(node, "vision")
        for project, name in (("vision", "wiki"), ("default", "wiki"), ("default", "code")):
            register(node.apply, project=project, name=name)
        for query, count in (("", 3), ("?name=wiki", 2), ("?project=vision", 1)):
            listed = (await api.get(f"/api/datasets{query}")).json
            assert (len(listed["datasets"]), len(listed["tasks"])) == (count, count)

    async def test_removal(self, api: Api, node: MemoryNode) -> None:
        for contents in "abc":
            register(node.apply, indexed(contents))
        for name, status in (("wiki", 409), ("wiki@1", 204), ("wiki?all=true", 204), ("wiki", 404)):
            assert (await api.call("DELETE", f"/api/datasets/{name}")).status == status


class TestJobs:
    async def test_a_name_means_the_newest_version_of_any_node(
        self, api: Api, node: MemoryNode
    ) -> None:
        register(node.apply)
        node.behind = lambda: register(node.apply, indexed("b"))
        reply = await post(api, "/api/jobs", {"dataset": "wiki"})
        assert (pins(reply), reply.json["spec"]["dataset"]) == ([("wiki@2", 1.0)], "wiki")
        run = (await api.get(f"/api/experiments/{reply.json['run_id']}")).json
        assert run["params"]["dataset"] == "wiki@2"

    @pytest.mark.parametrize("program", [{}, {"entrypoint": "a:B"}, {"script": "python a.py"}])
    async def test_a_mix(self, api: Api, node: MemoryNode, program: dict[str, str]) -> None:
        register(node.apply)
        register(node.apply, name="code")
        reply = await post(
            api, "/api/jobs", program | {"dataset": {"mix": {"wiki": 7, "code@1": 3}}}
        )
        assert pins(reply) == [("code@1", 3.0), ("wiki@1", 7.0)]
        run = (await api.get(f"/api/experiments/{reply.json['run_id']}")).json
        assert run["params"]["dataset"] == "3 code@1 + 7 wiki@1"

    @pytest.mark.parametrize(
        ("spec", "field", "said"),
        [
            ({"dataset": "digts"}, "dataset", "perhaps digits was meant"),
            ({"dataset": "wikii", "script": "a.py"}, "dataset", "perhaps wiki was meant"),
            ({"dataset": "wiki@2", "entrypoint": "a:B"}, "dataset", "does not exist"),
            ({"dataset": {"mix": {"wiki": 1, "code": 1}}}, "dataset.mix.code", "no dataset 'code'"),
            ({"dataset": {"mix": {"wiki": 1, "wiki@1": 1}}}, "dataset.mix.wiki@1", "twice"),
            (
                {"dataset": "wiki", "dataset_options": {"evaluate_on": "val"}},
                "dataset_options.evaluate_on",
                "no dataset 'val'",
            ),
        ],
    )
    async def test_refusals(self, api: Api, spec: dict[str, Any], field: str, said: str) -> None:
        register(api.node.apply)
        reply = await post(api, "/api/jobs", spec)
        assert (reply.status, reply.json["field"]) == (422, field)
        assert said in reply.json["detail"]

    @pytest.mark.parametrize("text", ["mine", "mine@2", "my own/data"])
    async def test_an_adapter_keeps_its_own_words(self, api: Api, text: str) -> None:
        assert pins(await post(api, "/api/jobs", {"entrypoint": "a:B", "dataset": text})) == []

    async def test_a_retry_gets_its_job_although_the_dataset_is_gone(
        self, api: Api, node: MemoryNode
    ) -> None:
        register(node.apply)
        job_id = (await post(api, "/api/jobs", {"dataset": "wiki"}, **KEY)).json["job_id"]
        await api.call("DELETE", f"/api/jobs/{job_id}")
        assert (await api.call("DELETE", "/api/datasets/wiki")).status == 204
        assert (await post(api, "/api/jobs", {"dataset": "wiki"}, **KEY)).json["job_id"] == job_id

    async def test_who_goes_on_from_a_step_keeps_version_and_lanes(
        self, api: Api, node: MemoryNode
    ) -> None:
        register(node.apply)
        first = (await post(api, "/api/jobs", {"dataset": "wiki"})).json
        node.run(first["job_id"], workers=1)
        node.apply(
            c.CommitCheckpoint(job_id=first["job_id"], generation=1, checkpoint=checkpoint(5))
        )
        register(node.apply, indexed("b"))
        wider = {
            "dataset": "wiki",
            "resources": {"workers": 128},
            "hyperparameters": {"batch_size": 128},
        }
        going_on = await post(api, "/api/jobs", wider | {"init_from": {"job": first["job_id"]}})
        assert going_on.json["datasets"] == first["datasets"]
        start = {"job": first["job_id"], "weights_only": True}
        [anew] = (await post(api, "/api/jobs", wider | {"init_from": start})).json["datasets"]
        assert (anew["dataset"], anew["lanes"]["count"]) == ("wiki@2", 128)

    async def test_a_script_that_continues_another_keeps_its_version(
        self, api: Api, node: MemoryNode
    ) -> None:
        register(node.apply)
        spec = {"dataset": "wiki", "script": "python /shared/t.py"}
        first = (await post(api, "/api/jobs", spec)).json
        await api.call("DELETE", f"/api/jobs/{first['job_id']}")
        register(node.apply, indexed("b"))
        again = await post(api, "/api/jobs", spec | {"continues": first["job_id"]})
        assert again.json["datasets"] == first["datasets"]

    async def test_a_cache_that_is_too_small_is_refused(self, api: Api, node: MemoryNode) -> None:
        node.run(node.submit())
        seen = node.reports["a"]
        node.reports["a"] = replace(seen, report=replace(seen.report, data_cache_bytes=2**20))
        register(node.apply, indexed(url="s3://bucket/wiki", extent=EXTENT))
        refused = await post(api, "/api/jobs", {"dataset": "wiki"})
        assert (refused.status, refused.json["field"]) == (422, "dataset")
        assert "data-cache-bytes" in refused.json["detail"]
        node.reports["a"] = replace(seen, report=replace(seen.report, data_cache_bytes=2**30))
        assert pins(await post(api, "/api/jobs", {"dataset": "wiki"})) == [("wiki@1", 1.0)]


async def test_a_registration_builds_on_the_newest_version_at_its_place(
    api: Api, node: MemoryNode
) -> None:
    async def previous(**more: Any) -> str | None:
        reply = await post(api, "/api/datasets", WIKI | more)
        assert reply.status == 202, reply.json
        version = node.state().dataset_tasks[reply.json["job_id"]].order.previous
        return version.reference if version else None

    for digest, place in (("1", "wiki"), ("2", "wiki"), ("3", "other")):
        register(node.apply, indexed(digest=digest * 64, url=f"file:///data/{place}"))
    assert await previous() == "wiki@2"
    for more in ({"reread": True}, {"url": "/data/new"}, {"name": "code"}):
        assert await previous(**more) is None
    at_level(node, 9)
    assert await previous() is None


async def test_a_retry_of_a_registration_is_known_from_a_node_without_reread(
    api: Api, node: MemoryNode
) -> None:
    hashed = msgspec.to_builtins(levels.sparing_parsing(Parsing()))
    unset = dict.fromkeys(("project", "total_samples", "shard_size", "workers"))
    order = (
        "name",
        "url",
        "project",
        "parsing",
        "total_samples",
        "shard_size",
        "shuffle",
        "workers",
    )
    wish = WIKI | unset | {"parsing": hashed, "shuffle": True}
    body = msgspec.json.encode({name: wish[name] for name in order})
    node.apply(
        start("job-1", key="once", request_sha256=request_digest("POST /api/datasets", body))
    )
    assert (await post(api, "/api/datasets", WIKI, **KEY)).json["job_id"] == "job-1"
    assert (await post(api, "/api/datasets", WIKI | {"reread": True}, **KEY)).status == 422


async def test_newer_options_of_reading_wait_for_the_upgrade(api: Api, node: MemoryNode) -> None:
    at_level(node, 9)
    refused = (await post(api, "/api/datasets", WIKI | {"parsing": {"quote": "none"}})).json
    assert (refused["type"], refused["field"]) == ("/problems/not-built", "parsing.quote")
    job_id = (await post(api, "/api/datasets", WIKI)).json["job_id"]
    told = node.state().jobs[job_id].spec.env[ORDER_VARIABLE]
    assert "chunk_bytes" in told
    assert "quote" not in told


async def test_a_cluster_that_is_being_upgraded(api: Api, node: MemoryNode) -> None:
    at_level(node, 6)
    for path, body, slug in (
        ("/api/datasets", WIKI, "not-built"),
        ("/api/jobs", {"dataset": "wiki@1"}, "not-built"),
        ("/api/jobs", {"dataset": {"mix": {"wiki": 1}}, "entrypoint": "a:B"}, "not-built"),
        ("/api/jobs", {"dataset": "digts"}, "invalid-spec"),
    ):
        assert (await post(api, path, body)).json["type"] == f"/problems/{slug}", body
    own = {"entrypoint": "a:B", "dataset": "wiki@1", "dataset_options": {"transform": 1}}
    assert pins(await post(api, "/api/jobs", own)) == []
    assert node.barriers == 0
