"""Which hosts a pool replaces, keeps and adopts while jobs run on them, and what it says."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from distroml.http.views.pool_problems import unmanaged_hosts
from distroml.model.commands.backups import ConfirmRestore
from distroml.model.commands.cluster import RemoveNode
from distroml.model.commands.gpus import SetGpuState
from distroml.model.commands.pools import NotePool, RemovePool
from distroml.model.nodes.gpus import GpuReadings, GpuSample
from distroml.model.nodes.pools import HostStatus
from distroml.spec import Checkpointing, Topology
from tests.builders import drain
from tests.consensus.handlers.test_pools import set_pool
from tests.runtime.coordinator.autoscaling.cluster import Cluster


async def full(hosts: int = 1, job: dict[str, Any] | None = None, **settings: Any) -> Cluster:
    """Return a cluster in which job-1 runs on all GPUs of so many hosts."""
    cluster = Cluster(**({"max_hosts": hosts} | settings))
    cluster.scene.queue("job-1", 2 * hosts, **(job or {}))
    await cluster.run(25)
    assert cluster.runs()
    return cluster


@pytest.mark.parametrize(
    ("workers", "max_hosts", "created"),
    [(3, 3, 3), (3, 2, 3), (1, 3, 2)],
    ids=["a host is added", "the host is replaced", "jobs of one worker use it"],
)
async def test_gpus_beside_a_lost_one_are_no_room_for_nccl(
    workers: int, max_hosts: int, created: int
) -> None:
    cluster = Cluster(min_hosts=2, max_hosts=max_hosts, idle_after_s=9000)
    await cluster.run(25)
    host = cluster.up[0]
    samples = GpuSample(uuid=f"{host}0", lost=True), GpuSample(uuid=f"{host}1")
    cluster.scene.reported[host] |= {"gpus": GpuReadings(samples=samples, breaks_nccl=True)}
    cluster.quarantine(host)
    jobs = [f"job-{number}" for number in range(3 // workers)]
    for job_id in jobs:
        cluster.scene.queue(job_id, workers)
    await cluster.run(200, step_s=10)
    assert all(map(cluster.runs, jobs))
    assert len(cluster.created) == created


class TestAtTheMaximum:
    @pytest.mark.parametrize("fault", ["gpu", "drain", "disk", "notice", "crash"])
    @pytest.mark.parametrize(("hosts", "one_node"), [(1, True), (2, False)])
    async def test_only_the_spoilt_host_is_replaced(
        self, fault: str, hosts: int, one_node: bool
    ) -> None:
        cluster = await full(hosts, {"one_node": one_node}, idle_after_s=5 if hosts > 1 else 9000)
        spoilt = cluster.up[0]
        if fault == "gpu":
            cluster.quarantine(spoilt)
        elif fault == "drain":
            cluster.log.ok(drain(spoilt))
        elif fault == "crash":
            cluster.lose(spoilt)
        else:
            cluster.scene.reported[spoilt] |= (
                {"broken": "full"} if fault == "disk" else {"draining": True}
            )
            cluster.scene.kill("job-1", 0)
        for _ in range(20):
            await cluster.run(10, step_s=10)
            assert len(cluster.cloud) <= hosts
        assert cluster.runs()
        assert cluster.created - cluster.cloud.keys() == {spoilt}

    async def test_hosts_that_all_break_are_replaced_ever_more_seldom(self) -> None:
        cluster = Cluster(min_hosts=1, max_hosts=1, idle_after_s=5)
        for _ in range(120):
            await cluster.run(10, step_s=10)
            for name in cluster.pool.having(HostStatus.RUNNING):
                cluster.quarantine(name)
        assert len(cluster.created) < 10
        assert "a new host broke: it can use 1 of 2 GPUs" in cluster.warnings()[0].problem

    async def test_with_room_for_another_host_survivors_keep_their_processes(self) -> None:
        cluster = await full(max_hosts=2, idle_after_s=5)
        [host], cluster.boots = cluster.up, False
        survivor = cluster.scene.workers("job-1")[f"{host}1"]
        cluster.quarantine(host)
        await cluster.run(80)
        cluster.boots = True
        await cluster.run(10)
        assert cluster.runs()
        assert cluster.scene.workers("job-1")[f"{host}1"] == survivor

    async def test_a_rank_on_a_drained_gpu_gets_a_host_to_move_to(self) -> None:
        cluster = await full(max_hosts=2)
        [host] = cluster.up
        cluster.log.ok(SetGpuState(node=host, uuid=f"{host}0", drained=True, reason="asked"))
        await cluster.run(40)
        assert cluster.runs()
        assert f"{host}0" not in cluster.scene.gpus("job-1")

    @pytest.mark.parametrize("why", ["no checkpoints", "no capacity", "voter", "smaller hosts"])
    async def test_a_drain_interrupts_no_job_that_might_not_resume(self, why: str) -> None:
        cluster = await full(job={"checkpointing": Checkpointing(enabled=why != "no checkpoints")})
        if why == "no capacity":
            cluster.log.ok(NotePool(pool="p", failures=1))
        elif why == "voter":
            cluster.voting.update(cluster.up)
        elif why == "smaller hosts":
            cluster.log.ok(set_pool(max_hosts=1, slots=1))
        cluster.log.ok(drain(cluster.up[0]))
        await cluster.run(100, step_s=10)
        assert (cluster.runs(), cluster.log.job().generation_number) == (True, 1)


class TestHalfAGang:
    @pytest.mark.parametrize("zones", [1, 2])
    async def test_partial_capacity_is_kept_until_the_remaining_hosts_arrive(
        self, zones: int
    ) -> None:
        cluster = Cluster()
        for name in "pq"[:zones]:
            cluster.log.ok(set_pool(name, slots=2, gpus=2, idle_after_s=5, labels={"zone": name}))
            cluster.capacity[name] = 1
        cluster.scene.queue("job-1", 4, topology=Topology(pack="zone", required=True))
        await cluster.run(700, step_s=10)
        assert (len(cluster.created), len(cluster.cloud)) == (zones, zones)
        assert [one.kind for one in cluster.warnings()] == ["no_hosts"]
        cluster.capacity["p"] = 2
        await cluster.run(500, step_s=20)
        assert (cluster.runs(), len(cluster.cloud)) == (True, 2)

    async def test_partial_capacity_runs_smaller_jobs_and_is_released_with_its_job(self) -> None:
        cluster = Cluster(idle_after_s=5)
        cluster.capacity["p"] = 1
        cluster.scene.queue("job-1", 4).queue("job-2", 1)
        await cluster.run(60)
        assert cluster.runs("job-2")
        cluster.scene.end("job-1").end("job-2")
        await cluster.run(60)
        assert not cluster.cloud


class TestOnlyCopies:
    @pytest.mark.parametrize("is_dead", [False, True])
    @pytest.mark.parametrize("way", ["idle", "lower maximum", "pool removed", "drained"])
    async def test_only_the_host_that_has_one_stays_and_is_warned_of(
        self, way: str, is_dead: bool
    ) -> None:
        cluster = await full(2)
        kept = cluster.up[0]
        cluster.storing.add(kept)
        cluster.scene.end("job-1")
        commands = {
            "lower maximum": set_pool(max_hosts=0, slots=2),
            "pool removed": RemovePool(name="p"),
            "drained": drain(kept),
        }
        if way in commands:
            cluster.log.ok(commands[way])
        for name in cluster.up if is_dead else ():
            cluster.lose(name)
        await cluster.run(300, step_s=20)
        assert list(cluster.cloud) == [kept]
        assert [(one.kind, one.host) for one in cluster.warnings()] == [("only_copy", kept)]

    @pytest.mark.parametrize("advice", ["Start its node", "node remove", "--max 2"])
    async def test_each_advice_gets_the_waiting_job_running(self, advice: str) -> None:
        cluster = await full()
        [host] = cluster.storing = set(cluster.up)
        cluster.lose(host)
        await cluster.run(200, step_s=20)
        assert advice in cluster.warnings()[0].advice
        assert "maximum of 1 host (1 kept for files" in cluster.waits_for()
        if advice == "node remove":
            cluster.given_up.add(host)
            cluster.log.ok(RemoveNode(name=host))
        elif advice == "--max 2":
            cluster.log.ok(set_pool(max_hosts=2, slots=2))
        else:
            cluster.boot(host)
        await cluster.run(50)
        assert (cluster.runs(), host in cluster.cloud) == (True, advice != "node remove")

    async def test_one_list_that_omits_the_host_does_not_end_it(self) -> None:
        cluster = await full()
        [host] = cluster.storing = set(cluster.up)
        cluster.lose(host)
        stopping = cluster.cloud.pop(host)
        await cluster.run(60)
        cluster.cloud[host] = stopping
        await cluster.run(200, step_s=10)
        assert not cluster.calls["terminate"]

    async def test_a_host_that_returns_with_one_before_it_is_terminated_stays(self) -> None:
        cluster = await full()
        [host], cluster.fails_before = cluster.up, True
        cluster.lose(host)
        await cluster.run(130)
        assert cluster.statuses() == ["TERMINATING"]
        cluster.storing, cluster.fails_before = {host}, False
        cluster.boot(host)
        await cluster.run(200, step_s=20)
        assert host in cluster.cloud
        cluster.storing.clear()
        await cluster.run(40)
        assert (cluster.runs(), host in cluster.cloud) == (True, False)


class TestAfterARestore:
    async def test_restored_pool_awaits_confirmation_and_keeps_hosts_until_they_join(self) -> None:
        cluster = await full(max_hosts=2)
        cluster.scene.end("job-1")
        backup = cluster.state()
        cluster.scene.queue("job-2", 4)
        await cluster.run(25)
        hosts, cluster.boots = cluster.up, False
        cluster.cloud["p-by-hand"] = {}
        cluster.restore(backup)
        cluster.calls.clear()
        await cluster.run(200, step_s=20)
        assert (cluster.calls, [one.kind for one in cluster.warnings()]) == ({}, ["unconfirmed"])
        cluster.log.ok(ConfirmRestore())
        await cluster.run(300, step_s=20)
        assert [one.host for one in cluster.warnings()] == [None, *hosts]
        for name in hosts:
            cluster.boot(name)
        await cluster.run(100)
        assert tuple(cluster.cloud) == cluster.pool.strays == ("p-by-hand",)

    async def test_a_request_in_the_backup_is_not_repeated_under_its_name(self) -> None:
        cluster = Cluster(min_hosts=1, max_hosts=1)
        cluster.fails_before = True
        await cluster.run(5)
        [requested], cluster.fails_before = cluster.pool.hosts, False
        cluster.restore(cluster.state())
        cluster.log.ok(ConfirmRestore())
        await cluster.run(50)
        assert (len(cluster.up), requested in cluster.created) == (1, False)

    async def test_a_pool_that_is_created_again_adopts_only_after_the_confirmation(self) -> None:
        cluster = await full()
        [host] = cluster.up
        cluster.restore(replace(Cluster().state(), pools={}))
        [warning] = unmanaged_hosts(cluster.state(), {host: {"pool": "p"}, "b": {"pool": "p"}})
        assert warning.problem.endswith(f": {host}")
        cluster.log.ok(set_pool(min_hosts=1, slots=2))
        await cluster.run(20)
        assert (cluster.statuses(), cluster.pool.strays) == (["RUNNING"], (host,))
        cluster.log.ok(ConfirmRestore())
        await cluster.run(20)
        assert (host in cluster.pool.hosts, cluster.pool.strays) == (True, ())

    async def test_removing_a_pool_that_seems_empty_forgets_no_host(self) -> None:
        cluster = await full()
        cluster.restore(Cluster().state())
        cluster.log.ok(RemovePool(name="p"))
        cluster.log.ok(ConfirmRestore())
        await cluster.run(20)
        assert cluster.pool.hosts.keys() == cluster.cloud.keys()


async def test_a_waiting_job_says_what_its_pool_does_but_not_what_the_provider_said() -> None:
    cluster = Cluster(max_hosts=1)
    cluster.boots, cluster.capacity["p"] = False, 0
    cluster.scene.queue("job-1", 2, gpus=0).queue("large", 3).queue("far", node_selector="far")
    await cluster.run(5)
    assert (
        cluster.waits_for()
        == "needs 2 slots; no node offers any; pool p may add 1 host with 2 slots"
    )
    assert "start more nodes" in cluster.waits_for("large")
    assert cluster.waits_for("far").endswith("node_selector 'far' does not match pool p")
    await cluster.run(10)
    assert cluster.waits_for().endswith("pool p will try again, since the provider has no capacity")
    cluster.capacity.clear()
    await cluster.run(40)
    assert cluster.waits_for().endswith("pool p is starting 1 host")
