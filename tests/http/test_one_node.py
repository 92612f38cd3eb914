"""A command for one machine, in a cluster whose level can keep its ranks together and in one that cannot."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.client.submission import prepare
from distroml.model.nodes.pools import Pool, PoolSettings
from tests.http.node import Api


@pytest.mark.parametrize(("level", "kept"), [(7, False), (8, True)])
async def test_one_node_job_is_accepted_and_warned_if_it_may_be_spread(
    api: Api, level: int, kept: bool
) -> None:
    api.node.replica.state = replace(api.node.replica.state, level=level)
    spec = {"script": "torchrun --standalone --nproc-per-node 2 t.py"}
    answer = await api.call("POST", "/api/jobs", json=spec)
    assert answer.status == 201
    assert answer.json["spec"]["resources"]["one_node"] is kept
    assert ("may be spread" in answer.headers.get("Warning", "")) is not kept
    submission = prepare({"script": "torchrun --nproc-per-node 2 /t.py", "code": None})
    job = (await api.call("POST", "/api/jobs", json=submission.document)).json
    assert ("may be spread" in "".join(submission.notes_on(job))) is not kept
    named = await api.call("POST", "/api/jobs", json=spec | {"resources": {"one_node": True}})
    assert (named.status == 201) is kept


FOUR = {"script": "torchrun --nproc-per-node 4 t.py"}


async def keeps_one_node(api: Api, spec: dict) -> bool:
    response = await api.call("POST", "/api/jobs", json=spec)
    is_kept = response.json["spec"]["resources"]["one_node"]
    assert ("resources.one_node=true" in response.headers.get("Warning", "")) is not is_kept
    return is_kept


async def test_one_node_job_is_spread_only_if_no_node_could_ever_hold_it(api: Api) -> None:
    for name in "ab":
        api.node.register(name, slots=2)
    assert not await keeps_one_node(api, FOUR)
    assert await keeps_one_node(api, FOUR | {"resources": {"one_node": True}})
    assert await keeps_one_node(api, FOUR | {"resources": {"workers": 4, "min_workers": 2}})
    pool = Pool(name="big", settings=PoolSettings(max_hosts=1, slots=8, gpus=2))
    api.node.replica.state = replace(api.node.replica.state, pools={"big": pool})
    assert await keeps_one_node(api, FOUR)
    assert not await keeps_one_node(api, FOUR | {"resources": {"gpus_per_worker": 1}})


async def test_a_retry_after_a_larger_node_has_joined_is_the_same_job(api: Api) -> None:
    ids = []
    for name, slots in (("a", 2), ("b", 4)):
        api.node.register(name, slots=slots)
        response = await api.call("POST", "/api/jobs", json=FOUR, headers={"Idempotency-Key": "k"})
        ids.append(response.json["job_id"])
    assert ids[0] == ids[1]
