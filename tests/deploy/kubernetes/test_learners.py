"""The autoscaler, with a node's real API, adds learners for jobs whose ranks share a node."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from distroml.deploy.kubernetes.clients import Cluster
from distroml.deploy.kubernetes.learners import Autoscaler
from distroml.deploy.kubernetes.scaling import Bounds, learner_name
from distroml.errors import InvalidRequest
from distroml.model.commands import CancelJob
from distroml.model.nodes.inventory import Inventory
from distroml.model.reports import NodeReport
from tests.builders import node as registration
from tests.http import node as http
from tests.http.node import Api, MemoryNode, Observed

BOUNDS = Bounds(learner_slots=8, min_learners=0, max_learners=5, scale_down_delay_s=0)


class StatefulSet:
    def __init__(self, replicas: int) -> None:
        self.scale = {"spec": {"replicas": replicas}}

    async def get(self, path: str) -> Any:
        return self.scale

    async def patch(self, path: str, seen: Any, change: Any) -> None:
        self.scale = change


@pytest.fixture
async def served() -> AsyncIterator[Api]:
    """A voter with two slots."""
    node = MemoryNode()
    node.apply(registration("a", slots=2))
    async with http.served(node) as api:
        yield api


async def scaled(served: Api, replicas: int = 0, client: type[Cluster] = Cluster) -> int:
    learners: Any = StatefulSet(replicas)
    async with client(served.base) as cluster:
        await Autoscaler(learners, cluster, "distroml", BOUNDS)._reconcile()
    return int(learners.scale["spec"]["replicas"])


def submit(served: Api, *sizes: int, **more: int) -> None:
    for number, workers in enumerate(sizes):
        resources = {"workers": workers, "one_node": True, **more}
        served.node.submit(f"job-{number}", script="python /t.py", resources=resources)


@pytest.mark.parametrize(
    ("sizes", "learners"),
    [
        ([8], 1),
        ([3], 1),
        ([2], 0),
        ([9], 0),
        ([9, 8], 1),
        ([5, 5, 5], 3),
        ([4, 4], 1),
        ([5] * 7, 5),
    ],
)
async def test_each_job_gets_room_on_one_node(served: Api, sizes: list[int], learners: int) -> None:
    submit(served, *sizes)
    assert await scaled(served) == learners


async def test_what_busy_learners_have_left_is_not_added_up(served: Api) -> None:
    submit(served, 5, 5, 5)
    for number in range(2):
        served.node.apply(registration(learner_name(number), slots=8))
        served.node.form(f"job-{number}", 5, learner_name(number))
    assert await scaled(served, 2) == 3
    served.node.apply(CancelJob(job_id="job-0", reason="asked"))
    assert await scaled(served, 2) == 2


async def test_learner_count_follows_the_forecast(served: Api) -> None:
    """By the sum of their slots, five learners would be started for a job that they cannot hold beside the first."""
    for number in range(2):
        served.node.submit(f"job-{number}", resources={"workers": 26})
    assert await scaled(served) == 3


async def test_an_elastic_job_wants_no_more_than_a_node(served: Api) -> None:
    submit(served, 32, min_workers=4)
    assert await scaled(served) == 1


async def test_nodes_of_an_earlier_version_are_asked_as_before(served: Api) -> None:
    class Earlier(Cluster):
        async def read(self, path: str, **params: str) -> Any:
            return await super().read(path.replace("forecast", "unknown"), **params)

        async def demand(
            self,
            max_slots: int | None = None,
            node_slots: int | None = None,
            node_prefix: str | None = None,
        ) -> Any:
            if node_prefix is not None:
                raise InvalidRequest("Unknown query parameter 'node_prefix'.", field="node_prefix")
            if node_slots is not None:
                raise InvalidRequest("Unknown query parameter 'node_slots'.", field="node_slots")
            return {"slots": (await super().demand(max_slots))["slots"]}

    submit(served, 8)
    assert await scaled(served, client=Earlier) == 1


def reports(served: Api, name: str, **has: Any) -> None:
    if name != "a":
        served.node.apply(registration(name, slots=8))
    report = NodeReport(
        node=name, incarnation=1, sequence=1, at=0, slots=8, inventory=Inventory(**has)
    )
    served.node.reports[name] = Observed(report)


@pytest.mark.parametrize(
    ("fields", "learners"),
    [
        ({"node_selector": "pool=burst"}, 3),
        ({"node_selector": "pool=brust"}, 1),
        ({"node_selector": "node=distroml-learner-0"}, 1),
        ({"secrets": ["KEY"]}, 3),
        ({"secrets": ["KYE"]}, 1),
        ({"dataset": "digits"}, 1),
    ],
)
async def test_one_learner_stays_and_none_is_added_for_jobs_that_it_does_not_suit(
    served: Api, fields: dict[str, Any], learners: int
) -> None:
    has = {"secrets": {"default": ("KEY",)}, "packages": {"sklearn": False}}
    reports(served, "a", secrets={}, packages={"sklearn": False})
    reports(served, learner_name(0), labels={"pool": "burst"}, **has)
    served.node.submit(resources={"workers": 17}, **fields)
    assert await scaled(served, 1) == learners


async def test_free_slots_of_other_nodes_do_not_serve_a_job_that_they_do_not_suit(
    served: Api,
) -> None:
    reports(served, "a")
    served.node.submit(resources={"workers": 1}, node_selector="pool=burst")
    assert await scaled(served) == 1
