"""Pools grow and shrink, whatever leaders, providers and hosts do."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from distroml.model.commands import CancelJob
from distroml.model.commands.pools import RemovePool
from distroml.model.nodes.host_failures import Exclusion, HostFailures
from distroml.model.nodes.inventory import SCRIPTS_ONLY, Inventory
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.spec import Resources
from tests.builders import drain, form, members, node, submit
from tests.consensus.handlers.test_pools import set_pool
from tests.runtime.coordinator.autoscaling.world import World

CANCEL = CancelJob(job_id="job-1", reason="asked")


async def grown(workers: int = 4, **settings: object) -> World:
    """Its hosts run, and the job that they came for is gone."""
    world = World(**settings)
    world.log.ok(submit(workers=workers))
    await world.run(25)
    assert set(world.statuses()) == {"RUNNING"}
    world.log.ok(CANCEL)
    return world


async def test_pool_grows_and_shrinks_after_a_delay() -> None:
    world = World(labels={"spot": ""})
    world.log.ok(submit(workers=3))
    await world.run(10)
    assert not world.pool.hosts
    await world.run(200)
    assert world.statuses() == ["RUNNING"] * 2
    name, variables = next(iter(world.cloud.items()))
    assert world.pool.hosts[name].provider_id == f"i-{name}"
    assert variables == {
        "DISTROML_NAME": name,
        "DISTROML_CLUSTER_ID": "test",
        "DISTROML_JOIN": "a=a:7101",
        "DISTROML_SLOTS": "2",
        "DISTROML_LABELS": "pool=p,spot=",
    }
    world.log.ok(CANCEL)
    await world.run(60)
    assert world.statuses() == ["RUNNING"] * 2
    await world.run(25)
    assert (world.cloud, world.pool.hosts, list(world.state().nodes)) == ({}, {}, ["a"])


async def test_a_pool_at_rest_writes_nothing() -> None:
    world = await grown(min_hosts=2)
    index = world.state().index
    await world.run(300)
    assert (world.state().index, len(world.created)) == (index, 2)


@pytest.mark.parametrize("fault", ["fails_before", "fails_after"])
async def test_a_new_leader_neither_doubles_nor_forgets_a_request(fault: str) -> None:
    world = World()
    world.boots = False
    setattr(world, fault, True)
    world.log.ok(submit(workers=4))
    await world.run(20)
    requested = set(world.pool.hosts)
    assert world.statuses() == ["REQUESTED"] * 2
    setattr(world, fault, False)
    world.elect()
    await world.run(30)
    assert (world.created, world.statuses(), world.pool.trouble) == (
        requested,
        ["STARTING"] * 2,
        "",
    )


async def test_nothing_is_created_that_the_log_does_not_have() -> None:
    world = World(min_hosts=1)
    world.cut_off = True
    await world.run(30)
    assert not world.calls


async def test_a_failing_provider_is_called_ever_more_seldom_until_the_pool_is_set() -> None:
    world = World(min_hosts=1, join_timeout_s=9000)
    world.fails_before = True
    await world.run(600)
    assert (world.calls["create"], world.pool.trouble) == (7, "it is down")
    world.fails_before = False
    world.log.ok(set_pool(slots=2))
    await world.run(15)
    assert (world.statuses(), world.pool.trouble) == (["RUNNING"], "")


async def test_without_capacity_it_backs_off_says_why_and_the_next_pool_grows() -> None:
    world = World(priority=1)
    world.capacity["p"] = 0
    world.log.ok(submit(workers=2))
    await world.run(600)
    assert world.pool.failure == "the provider has no capacity: sold out"
    assert 4 <= world.calls["create"] <= 7
    world.log.ok(set_pool("dear"))
    await world.run(30)
    assert [name.partition("-")[0] for name in world.cloud] == ["dear"]
    await world.run(1000, step_s=50)
    assert (world.pool.failures, world.pool.failure) == (0, "")


async def test_a_host_that_never_joins_is_replaced_also_at_the_minimum() -> None:
    world = World(min_hosts=1, max_hosts=1)
    world.boots = False
    await world.run(115)
    assert world.pool.failure == "a host did not join within 100 s"
    world.boots = True
    await world.run(40)
    assert (len(world.created), len(world.cloud), world.pool.failures) == (2, 1, 0)


async def test_a_host_that_cannot_start_workers_has_not_joined() -> None:
    world = World(min_hosts=1)
    world.reported = {"unfit": "no torch"}
    await world.run(115)
    assert world.pool.failure == "a host cannot start workers: no torch"


def _without_torch(why: str) -> dict[str, object]:
    return {"unfit_for_adapters": why, "inventory": Inventory().with_fitness(why)}


async def test_a_host_with_a_broken_torch_does_not_stop_the_pool() -> None:
    world = World()
    world.reported = _without_torch("no libcudart")
    world.log.ok(submit(workers=2))
    await world.run(125)
    failure, world.reported = world.pool.failure, {}
    await world.run(100)
    assert world.statuses() == ["RUNNING"]
    assert failure == "a host cannot start workers: no libcudart"


async def test_a_host_for_scripts_needs_no_torch() -> None:
    world = World(min_hosts=1)
    world.reported = _without_torch(SCRIPTS_ONLY)
    await world.run(125)
    assert (world.statuses(), len(world.created)) == (["RUNNING"], 1)


async def test_a_host_without_its_gpus_neither_doubles_the_request_nor_stops_the_pool() -> None:
    world = World(gpus=2)
    world.reported = {"inventory": Inventory(gpus=0)}
    world.log.ok(submit(resources=Resources(workers=2, gpus_per_worker=1)))
    await world.run(110)
    assert world.statuses() == ["STARTING"]
    await world.run(15)
    assert world.pool.failure == "a host cannot start workers: it has 0 of 2 GPUs"
    world.reported = {"inventory": Inventory(gpus=2)}
    await world.run(100)
    assert world.statuses() == ["RUNNING"]


async def test_pool_grows_only_once_for_a_job_that_its_hosts_do_not_suit() -> None:
    world = World()
    world.log.ok(submit(workers=2, secrets=("KEY",)))
    await world.run(150)
    world.elect()
    await world.run(300)
    assert (len(world.created), world.cloud) == (1, {})
    world.log.ok(set_pool(slots=2))
    await world.run(20)
    assert len(world.created) == 2


async def test_a_host_waits_for_its_copies_and_is_taken_back_for_a_job() -> None:
    world = await grown(2)
    [name] = world.storing = set(world.cloud)
    await world.run(300)
    assert world.pool.hosts[name].reason == "waiting for other nodes to have its checkpoints"
    world.log.ok(submit("job-2", workers=2))
    await world.run(30)
    assert (world.statuses(), world.created) == (["RUNNING"], {name})
    world.log.ok(form("job-2", 1, members(name, name)))


@pytest.mark.parametrize(
    "reported",
    [
        {"applied_index": 0},
        {
            "workers": (
                WorkerFact(
                    job_id="j", run_id="r", generation=1, rank=0, phase=WorkerPhase.FINISHING
                ),
            )
        },
    ],
)
async def test_a_host_stays_while_it_may_have_a_worker(reported: dict[str, object]) -> None:
    world = await grown(2)
    world.reported = reported
    await world.run(200)
    assert len(world.cloud) == 1


async def test_voters_busy_hosts_and_strangers_stay_even_when_the_pool_is_removed() -> None:
    world = await grown(6)
    voter, busy, _ = world.cloud
    world.voting.add(voter)
    world.log.ok(submit("job-2", workers=1))
    world.log.ok(form("job-2", 1, members(busy)))
    world.cloud["p-stranger"] = world.cloud[voter]
    world.log.ok(node("p-stranger"))
    world.log.ok(RemovePool(name="p"))
    await world.run(200)
    assert set(world.cloud) == {voter, busy, "p-stranger"}
    assert world.pool.strays == ("p-stranger",)
    assert not any(one.drained for one in world.state().nodes.values())


async def test_a_lower_limit_removes_idle_hosts_at_once() -> None:
    world = await grown(8)
    world.log.ok(set_pool(max_hosts=1, slots=2))
    await world.run(25)
    assert world.statuses() == ["RUNNING"]


@pytest.mark.parametrize("spoil", ["drain", "err", "exclude", "reshape", "reclaim", "crash"])
async def test_a_useless_host_is_replaced_at_the_minimum(spoil: str) -> None:
    world = await grown(2, min_hosts=1, max_hosts=1)
    [name] = world.cloud
    if spoil == "drain":
        world.log.ok(drain(name))
    elif spoil in ("err", "exclude"):
        state, faulty = world.log.state, HostFailures(faulty_for=("default",))
        if spoil == "exclude":
            faulty = HostFailures(exclusions=(Exclusion(project="default", job_ids=("job-9",)),))
        world.log.state = replace(
            state, nodes=state.nodes | {name: replace(state.nodes[name], failures=faulty)}
        )
    elif spoil == "reshape":
        world.log.ok(set_pool(max_hosts=1, slots=8))
    else:
        world.lose(name)
    if spoil == "reclaim":
        del world.cloud[name]
    await world.run(135 if spoil == "crash" else 95)
    assert (world.statuses(), name in world.cloud) == (["RUNNING"], False)


@pytest.mark.parametrize("boots", [True, False])
async def test_a_host_that_a_delayed_call_creates_is_terminated_again(boots: bool) -> None:
    world = await grown(2)
    late = dict(world.cloud)
    await world.run(100)
    assert not world.pool.hosts
    world.cloud, world.boots = late, boots
    await world.run(80)
    assert (world.cloud, list(world.state().nodes)) == ({}, ["a"])


async def test_a_leader_without_the_command_says_so_and_changes_nothing() -> None:
    world = await grown()
    world.elect(has_provider=False)
    await world.run(200)
    assert world.statuses() == ["RUNNING"] * 2
    assert "has no --provider-command" in world.pool.trouble


async def test_many_hosts_are_created_in_few_calls() -> None:
    world = World(min_hosts=100, max_hosts=100, join_timeout_s=10)
    await world.run(35)
    assert (len(world.cloud), world.calls["create"], world.pool.failure) == (100, 4, "")


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(8))
async def test_under_random_faults_it_keeps_its_limit_and_leaks_no_host(seed: int) -> None:
    world, chance = World(idle_after_s=10, join_timeout_s=30), random.Random(seed)
    for number in range(80):
        for fault in ("fails_before", "fails_after", "cut_off"):
            setattr(world, fault, chance.random() < 0.15)
        world.boots, world.capacity["p"] = chance.random() < 0.6, chance.choice([1, 9, 9])
        if chance.random() < 0.1:
            world.elect()
        if chance.random() < 0.1 and world.cloud:
            world.lose(chance.choice(list(world.cloud)))
        if chance.random() < 0.2:
            world.log.ok(submit(f"job-{number}", workers=chance.randint(1, 9)))
        for job in world.state().active_jobs():
            if chance.random() < 0.1 or number == 79:
                world.log.ok(CancelJob(job_id=job.job_id, reason="asked"))
        await world.run(5)
        assert len(world.cloud) <= 4
        assert world.cloud.keys() <= world.pool.hosts.keys()
    world.fails_before = world.fails_after = world.cut_off = False
    await world.run(400, step_s=20)
    assert world.created
    assert (world.cloud, world.pool.hosts, list(world.state().nodes)) == ({}, {}, ["a"])
