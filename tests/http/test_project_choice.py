"""Where the job of a member of one project goes."""

from __future__ import annotations

import msgspec
import pytest

from distroml.client import AsyncClient
from distroml.errors import NotFound
from distroml.spec import JobSpec
from tests.http.auth.tokens import bearer, make_token
from tests.http.callers import add_project
from tests.http.node import Api

ALL_FIELDS = msgspec.to_builtins(JobSpec(notes="first try"))


@pytest.fixture
def token(api: Api) -> str:
    add_project(api.node, "vision")
    return make_token(api.node, {"vision": "submit"})


async def test_default_is_a_choice_like_any_other(api: Api, token: str) -> None:
    for path in ("/api/jobs", "/jobs"):
        answer = await api.call("POST", path, json={"project": "default"}, headers=bearer(token))
        assert (answer.status, answer.json["field"]) == (404, "project")
    async with AsyncClient([api.base], token=token) as client:
        with pytest.raises(NotFound, match="no project 'default'"):
            await client.submit(ALL_FIELDS)
    assert not api.node.state().jobs


async def test_job_without_a_project_goes_to_the_callers_project(api: Api, token: str) -> None:
    async with AsyncClient([api.base], token=token) as client:
        for spec in ({}, JobSpec(), JobSpec(notes="first try")):
            assert (await client.submit(spec))["project"] == "vision"
    as_earlier_clients = await api.call("POST", "/api/jobs", json=ALL_FIELDS, headers=bearer(token))
    assert as_earlier_clients.json["project"] == "vision"
