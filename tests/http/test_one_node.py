"""A command for one machine, in a cluster whose level can keep its ranks together and in one that cannot."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from distroml.client.submission import prepare
from tests.http.node import Api


@pytest.mark.parametrize(("level", "kept"), [(7, False), (8, True)])
async def test_it_is_accepted_and_never_spread_in_silence(api: Api, level: int, kept: bool) -> None:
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
