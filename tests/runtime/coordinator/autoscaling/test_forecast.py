"""Which slots are missing or idle, and what pools should add."""

from __future__ import annotations

import itertools
import sys
import time
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import FailureKind
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.commands.pausing import PauseJob
from distroml.model.commands.pools import RequestHosts
from distroml.model.jobs.health import Remedy
from distroml.model.nodes.gpus import GpuDevice
from distroml.model.nodes.inventory import Inventory
from distroml.model.projects import Project, Quota
from distroml.runtime.coordinator.autoscaling.forecast import (
    MAX_KINDS,
    OTHERS,
    Forecast,
    Gangs,
    forecast,
)
from distroml.runtime.coordinator.autoscaling.forecaster import Forecaster
from distroml.runtime.coordinator.autoscaling.supply import ReportSummary
from distroml.spec import Resources, Topology
from tests.builders import Log, drain, form, members, node, submit
from tests.consensus.handlers.test_anomalies import record
from tests.consensus.handlers.test_pools import set_pool


def cluster(**pools: dict[str, Any]) -> Log:
    """Node a with 4 slots, and pools of up to 10 hosts with 4."""
    log = Log()
    log.ok(node("a"))
    for name, settings in (pools or {"p": {}}).items():
        log.ok(set_pool(name, **({"max_hosts": 10} | settings)))
    return log


def queue(log: Log, *sizes: int, resources: dict[str, Any] | None = None, **fields: Any) -> None:
    for size in sizes:
        wanted = Resources(workers=size, **(resources or {}))
        log.ok(submit(f"job-{len(log.state.jobs) + 1}", resources=wanted, **fields))


def adds(log: Log) -> dict[str, int]:
    return {one.name: one.add for one in forecast(log.state, {}).pools if one.add}


def missing(found: Forecast) -> dict[str, int]:
    return {one.outlook.value: one.slots for one in found.missing}


@pytest.mark.parametrize(
    ("sizes", "hosts", "slots"),
    [
        ([4], 0, {}),
        ([5], 1, {"coming": 1}),
        ([3, 3, 3], 2, {"coming": 5}),
        ([44], 10, {"coming": 40}),
        ([45], 0, {"unservable": 41}),
        ([45, 8], 1, {"unservable": 41, "coming": 4}),
        ([24, 24], 5, {"coming": 20, "waiting": 24}),
        ([1] * 50, 10, {"coming": 40, "waiting": 6}),
    ],
)
def test_hosts_are_added_only_for_jobs_that_then_start(
    sizes: list[int], hosts: int, slots: dict[str, int]
) -> None:
    log = cluster()
    queue(log, *sizes)
    assert (adds(log).get("p", 0), missing(forecast(log.state, {}))) == (hosts, slots)


def test_hosts_that_are_coming_are_not_added_again() -> None:
    log = cluster()
    queue(log, 12)
    log.ok(RequestHosts(hosts={"p": ("p-1", "p-2", "p-3")}, as_of=log.state.index))
    log.ok(node("p-1"))
    found = forecast(log.state, {})
    assert (adds(log), found.needed, found.pools[0].hosts) == ({}, {"p-1", "p-2"}, 2)


def test_a_job_on_one_node_needs_a_host_that_is_large_enough() -> None:
    log = cluster(small={}, large={"slots": 8})
    queue(log, 3, 3, 3, 6, 9, resources={"one_node": True})
    assert adds(log) == {"small": 2, "large": 1}
    [never] = (one for one in forecast(log.state, {}).missing if one.reason)
    assert never.reason == "it needs 9 slots on one node, and nodes and pools offer 8 at most"


@pytest.mark.parametrize(
    ("quota", "hosts", "held"),
    [
        (Quota(), 4, {}),
        (Quota(slots=9), 1, {"quota": 12}),
        (Quota(slots=7), 0, {"quota": 16}),
        (Quota(running_jobs=2), 3, {"quota": 4}),
        (Quota(stored_bytes=0), 0, {"storage": 20}),
    ],
)
def test_jobs_that_a_quota_holds_add_nothing_and_say_so(
    quota: Quota, hosts: int, held: dict[str, int]
) -> None:
    log = cluster()
    queue(log, 8, 8, 4)
    log.state = replace(log.state, projects={"default": Project(name="default", quota=quota)})
    found = forecast(log.state, {})
    assert (found.pools[0].add, {one.cause: one.slots for one in found.held}) == (hosts, held)


def test_paused_jobs_and_those_that_follow_another_add_nothing() -> None:
    log = cluster()
    queue(log, 8, 8)
    log.ok(PauseJob(job_id="job-1"))
    follows = {"job-2": replace(log.job("job-2"), awaits="job-1")}
    found = forecast(replace(log.state, jobs=log.state.jobs | follows), {})
    assert (found.pools[0].add, [one.cause for one in found.held]) == (0, ["dependency"])


def test_a_selector_chooses_the_pool_or_is_reported() -> None:
    log = cluster(west={"labels": {"zone": "west"}}, east={"labels": {"zone": "east"}})
    for selector in ("zone=west", "pool=east", "zone=wset", "node=a"):
        queue(log, 4, node_selector=selector)
    assert adds(log) == {"west": 1, "east": 1}
    [never] = (one for one in forecast(log.state, {}).missing if one.reason)
    assert (never.selector, never.job_id, never.slots) == ("zone=wset", "job-3", 4)
    assert "node_selector 'zone=wset' does not match pool west" in never.reason


def test_nodes_are_told_apart_by_the_labels_that_jobs_name() -> None:
    log = cluster()
    log.ok(node("b"))
    queue(log, 4, 4, node_selector="ssd")
    heard = {"b": ReportSummary(Inventory(labels={"ssd": ""}))}
    found = forecast(log.state, heard)
    assert (missing(found), [one.slots for one in found.idle]) == ({"waiting": 4}, [4])


def test_the_higher_pool_grows_first_and_the_next_takes_the_rest() -> None:
    log = cluster(spot={"priority": 1, "max_hosts": 2}, dear={})
    queue(log, 16)
    assert adds(log) == {"spot": 2, "dear": 1}


def test_gpus_are_of_one_model_and_are_not_started_for_jobs_without() -> None:
    log = cluster(
        cpu={"max_hosts": 1},
        a100={"gpus": 2, "gpu_model": "NVIDIA A100", "priority": 1},
        t4={"gpus": 4, "gpu_model": "Tesla T4", "max_hosts": 1},
    )
    device = GpuDevice(uuid="GPU-0", index=0, model="Tesla T4", memory_bytes=1)
    log.ok(RegisterGpus(node="a", incarnation=1, devices=(device,)))
    queue(log, 4, 4, 4)
    assert adds(log) == {"cpu": 1}
    log.state = replace(log.state, jobs={})
    queue(log, 5, resources={"gpus_per_worker": 1, "gpu_model": "t4"})
    queue(log, 3, resources={"gpus_per_worker": 1})
    queue(log, 1, resources={"gpus_per_worker": 1, "gpu_model": "H100"})
    assert adds(log) == {"t4": 1, "a100": 2}
    assert "pool t4 has Tesla T4" in forecast(log.state, {}).missing[-1].reason


def test_nothing_is_added_for_jobs_behind_one_that_the_free_slots_are_kept_for() -> None:
    log = cluster(p={"max_hosts": 2})
    log.ok(node("b", slots=12))
    queue(log, 12, 16, 4, 4)
    log.ok(form("job-1", 1, members(*"b" * 12)))
    assert (adds(log), forecast(log.state, {}).idle) == ({}, [])


@pytest.mark.parametrize(("fields", "hosts"), [({}, 2), ({"script": "python t.py"}, 0)])
def test_an_elastic_job_gets_hosts_if_it_can_grow(fields: dict[str, str], hosts: int) -> None:
    log = cluster()
    queue(log, 12, resources={"min_workers": 2}, **fields)
    assert adds(log).get("p", 0) == hosts
    log.ok(form("job-1", 1, members(*"aaaa")))
    assert adds(log).get("p", 0) == hosts


def test_ranks_on_a_drained_node_get_a_host_to_move_to() -> None:
    log = cluster()
    queue(log, 2)
    log.ok(form("job-1", 1, members(*"aa")))
    [idle] = forecast(log.state, {}).idle
    assert (adds(log), idle.slots, idle.hosts) == ({}, 2, 0)
    log.ok(drain("a"))
    assert adds(log) == {"p": 1}


def test_a_faulty_host_is_no_place_for_the_job_that_found_it_but_for_the_queue() -> None:
    log = cluster()
    queue(log, 2)
    log.ok(form("job-1", 1, members(*"aa")))
    log.ok(record(35, Remedy.NONE, 0, is_faulty=True))
    assert missing(forecast(log.state, {})) == {"coming": 2}
    queue(log, 2)
    assert (missing(forecast(log.state, {})), adds(log)) == ({"coming": 2}, {"p": 1})


@pytest.mark.parametrize(("remedy", "added"), [(Remedy.MOVE, {"p": 1}), (Remedy.NONE, {})])
def test_ranks_that_are_to_leave_a_slow_host_get_another(
    remedy: Remedy, added: dict[str, int]
) -> None:
    log = cluster()
    queue(log, 4)
    log.ok(form("job-1", 1, members(*"aaaa")))
    log.ok(record(35, remedy, 0, 1, kind=FailureKind.SLOW_HOST))
    assert adds(log) == added


@pytest.mark.parametrize(
    ("topology", "workers", "added"),
    [
        (Topology(pack="zone"), 4, {}),
        (Topology(pack="zone", required=True), 4, {"east": 1}),
        (Topology(pack="zone", required=True), 12, {"west": 3}),
        (Topology(pack="zone", required=True), 16, {}),
        (Topology(spread="zone", required=True), 8, {"east": 1, "west": 1}),
        (Topology(spread="zone", required=True), 18, {}),
        (Topology(pack="rack", required=True), 4, {}),
    ],
)
def test_hosts_are_added_where_a_required_topology_can_use_them(
    topology: Topology, workers: int, added: dict[str, int]
) -> None:
    log = cluster(
        east={"labels": {"zone": "east"}, "max_hosts": 2, "priority": 1},
        west={"labels": {"zone": "west"}, "max_hosts": 3},
    )
    queue(log, workers, topology=topology)
    assert adds(log) == added


def test_the_kinds_are_bounded() -> None:
    log = cluster()
    for number in range(MAX_KINDS + 5):
        queue(log, 1, node_selector=f"node=n{number}")
    found = forecast(log.state, {}).missing
    assert (len(found), found[-1].selector, found[-1].jobs) == (MAX_KINDS + 1, OTHERS, 5)


def test_forecast_cost_does_not_grow_with_jobs_times_hosts() -> None:
    def calls(hosts: int, jobs: int) -> int:
        log = cluster()
        queue(log, 3)
        nodes = {f"n{at}": replace(log.state.nodes["a"], name=f"n{at}") for at in range(hosts)}
        heard = {name: ReportSummary(Inventory(labels={"host": name})) for name in nodes}
        many = (replace(log.job(), job_id=f"job-{at}", submit_index=at) for at in range(jobs))
        state, gangs = replace(log.state, nodes=nodes, jobs={j.job_id: j for j in many}), Gangs()
        forecast(state, heard, gangs=gangs)
        count = 0

        def counting(*_: object) -> None:
            nonlocal count
            count += 1

        sys.setprofile(counting)
        try:
            forecast(state, heard, gangs=gangs)
        finally:
            sys.setprofile(None)
        return count

    assert calls(200, 2000) < 4.5 * calls(50, 500)


async def test_expensive_forecast_is_cached_unless_a_fresh_one_is_requested(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(time, "thread_time", itertools.count(step=100).__next__)
    log = cluster()
    forecaster = Forecaster(lambda: log.state, lambda name: None)
    first = await forecaster.get()
    queue(log, 8)
    assert await forecaster.get() is first
    assert await forecaster.get(fresh=True) is not first


async def test_forecast_is_recomputed_only_after_a_change() -> None:
    log = cluster()
    forecaster = Forecaster(lambda: log.state, lambda name: None)
    first = await forecaster.get()
    assert await forecaster.get(fresh=True) is first
    queue(log, 8)
    assert (await forecaster.get(fresh=True)).forecast.pools[0].add == 1
