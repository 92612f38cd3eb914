"""After random faults, pools come to rest and every job runs. ``POOL_SEEDS=1000`` tries more seeds."""

from __future__ import annotations

import os
import random
import secrets

import pytest

from distroml.model import GONE, JobStatus
from distroml.model.commands.backups import ConfirmRestore
from distroml.model.commands.cluster import RemoveNode
from distroml.model.commands.pools import SetPool
from distroml.model.nodes.pools import HostStatus, PoolPatch
from tests.builders import drain
from tests.runtime.coordinator.autoscaling.cluster import Cluster

SEEDS = int(os.environ.get("POOL_SEEDS", "24"))
QUICK_SEEDS = 3
CALM_S = 900
"""Longer than all pauses and timeouts of the pool."""
STEP_S = 30


class Faults:
    """Does random things to a cluster."""

    def __init__(self, cluster: Cluster, chance: random.Random) -> None:
        self._cluster, self._chance = cluster, chance
        self._backup = cluster.state()

    def strike(self) -> None:
        kinds = (self._users, self._host, self._provider, self._admin)
        self._chance.choices(kinds, weights=(3, 5, 2, 2))[0]()

    def _users(self) -> None:
        cluster, chance = self._cluster, self._chance
        active = cluster.state().active_jobs()
        if len(active) > 2:
            cluster.scene.end(chance.choice(active).job_id)
            return
        workers = chance.randint(1, 2 * cluster.pool.limits[1])
        shape = chance.choice([{}, {}, {"min_workers": 1}, {"one_node": workers <= 2}])
        job_id = f"job-{cluster.state().index}"
        cluster.scene.queue(job_id, workers, gpus=chance.choice([0, 1, 1]), **shape)

    def _host(self) -> None:
        cluster = self._cluster
        running = [one for one in cluster.pool.having(HostStatus.RUNNING) if one in cluster.up]
        if not running:
            return
        name = self._chance.choice(running)
        match self._chance.choice(["drain", "gpu", "gpu", "disk", "store", "crash", "reclaim"]):
            case "drain":
                cluster.log.ok(drain(name, incarnation=cluster.state().nodes[name].incarnation))
            case "gpu":
                cluster.quarantine(name)
            case "disk":
                cluster.scene.reported[name]["broken"] = "its disk is read-only"
            case "store":
                cluster.storing.add(name)
            case "crash":
                cluster.lose(name)
            case "reclaim":
                cluster.lose(name)
                del cluster.cloud[name]

    def _provider(self) -> None:
        cluster, chance = self._cluster, self._chance
        for fault in ("fails_before", "fails_after", "cut_off"):
            setattr(cluster, fault, chance.random() < 0.15)
        cluster.boots, cluster.capacity["p"] = chance.random() < 0.8, chance.choice([1, 9, 9])

    def _admin(self) -> None:
        cluster = self._cluster
        if not cluster.state().may_act_outside:
            cluster.log.ok(ConfirmRestore())
            return
        match self._chance.choice(["elect", "limit", "reshape", "backup", "restore"]):
            case "elect":
                cluster.elect()
            case "limit":
                patch = PoolPatch(max_hosts=self._chance.randint(1, 3))
                cluster.log.ok(SetPool(name="p", patch=patch))
            case "reshape":
                patch = PoolPatch(labels={"image": str(cluster.state().index)})
                cluster.log.ok(SetPool(name="p", patch=patch))
            case "backup":
                self._backup = cluster.state()
            case "restore":
                cluster.restore(self._backup)


def follow_advice(cluster: Cluster, chance: random.Random) -> None:
    """Act on the warnings, and on nothing else: a host that is kept without one stays forever."""
    for one in cluster.warnings():
        if one.kind == "unconfirmed":
            cluster.log.ok(ConfirmRestore())
        elif one.kind == "only_copy" and one.host in cluster.cloud:
            cluster.storing.discard(one.host)
            if one.host in cluster.up:
                continue
            if chance.random() < 0.5:
                cluster.boot(one.host)
            elif "distroml node remove" in one.advice:
                cluster.log.ok(RemoveNode(name=one.host))
            else:
                del cluster.cloud[one.host]


async def come_to_rest(cluster: Cluster, chance: random.Random) -> None:
    """Run until nothing has entered the log, and no host was created or terminated, for ``CALM_S``."""

    def activity() -> tuple[int, int, int]:
        return cluster.state().index, cluster.calls["create"], cluster.calls["terminate"]

    calm_s = 0
    for _ in range(0, 6 * CALM_S, STEP_S):
        before = activity()
        await cluster.run(STEP_S, STEP_S)
        follow_advice(cluster, chance)
        calm_s = calm_s + STEP_S if activity() == before else 0
        if calm_s >= CALM_S:
            return
    events = [event.reason for one in cluster.log.applied[-9:] for event in one.events]
    raise AssertionError(f"it does not come to rest: {events}, {cluster.pool}")


@pytest.mark.parametrize(
    "seed",
    [pytest.param(n, marks=pytest.mark.slow if n >= QUICK_SEEDS else ()) for n in range(SEEDS)],
)
async def test_pool_settles_after_faults_and_runs_every_job_that_fits(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    chance = random.Random(seed)
    monkeypatch.setattr(secrets, "token_hex", lambda size: chance.randbytes(size).hex())
    cluster = Cluster(
        min_hosts=chance.randint(0, 1),
        max_hosts=chance.randint(1, 3),
        idle_after_s=chance.choice([5, 60, 300]),
    )
    # A job that fills the pool leaves no room to replace a host in.
    cluster.scene.queue("job-1", chance.choice([1, 2, 2]) * cluster.pool.limits[1])
    await cluster.run(40, step_s=10)
    faults = Faults(cluster, chance)
    for _ in range(chance.choice([3, 10, 30])):
        faults.strike()
        calls, hosts = cluster.calls.total(), len(cluster.cloud)
        await cluster.run(chance.choice([10, 40]), step_s=10)
        assert cluster.state().may_act_outside or cluster.calls.total() == calls
        assert len(cluster.cloud) <= max(hosts, cluster.pool.limits[1])

    cluster.fails_before = cluster.fails_after = cluster.cut_off = False
    cluster.boots, cluster.capacity = True, {}
    fewest, most = cluster.pool.limits
    for job in cluster.state().active_jobs():
        if job.spec.resources.fewest > 2 * most:
            cluster.scene.end(job.job_id)
    await come_to_rest(cluster, chance)
    while active := cluster.state().active_jobs():
        running = [job for job in active if job.status is JobStatus.RUNNING]
        assert running, ([cluster.waits_for(job.job_id) for job in active], cluster.pool.hosts)
        for job in running:
            cluster.scene.end(job.job_id)
        await come_to_rest(cluster, chance)

    up = {name for name, node in cluster.state().nodes.items() if node.status not in GONE}
    assert cluster.cloud.keys() == cluster.pool.hosts.keys() == up - {"a"}
    assert (len(cluster.cloud), cluster.warnings()) == (fewest, [])
