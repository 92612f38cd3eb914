"""A job is refused at once if all nodes are known to lack its framework."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import NodeReport
from tests import builders
from tests.http.node import Api, Observed

JOB = {"framework": "jax", "entrypoint": "train:Adapter"}
WITH, WITHOUT, OLDER = {"jax": True, "flax": True}, {"jax": True, "flax": False}, {}


@pytest.mark.parametrize(
    ("has", "fields", "lacking"),
    [
        ({"a": WITHOUT, "b": WITHOUT}, {}, "a, b"),
        ({"a": WITHOUT, "b": WITH}, {"node_selector": "node=a"}, "a"),
        ({"a": WITHOUT, "b": WITH}, {}, ""),
        ({"a": WITHOUT, "b": OLDER}, {}, ""),
        ({"a": WITHOUT}, {"env": {"PYTHONPATH": "/opt/jax"}}, ""),
        ({}, {}, ""),
    ],
)
async def test_the_refusal_has_the_command_that_installs_it(
    api: Api, has: dict[str, dict[str, bool]], fields: dict[str, Any], lacking: str
) -> None:
    for name, packages in has.items():
        api.node.apply(builders.node(name))
        report = NodeReport(
            node=name,
            incarnation=1,
            sequence=1,
            at=0.0,
            slots=4,
            inventory=Inventory(packages=packages),
        )
        api.node.reports[name] = Observed(report)
    reply = await api.call("POST", "/api/jobs", json=JOB | fields)
    assert reply.status == (422 if lacking else 201), reply.json
    if lacking:
        assert (
            reply.json["detail"]
            == f"framework 'jax' needs flax on {lacking}: pip install '.[jax]' in DistroML's repository"
        )
