"""What the checks of ``distroml doctor`` find, and what a broken node answers."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.client import AsyncClient
from distroml.http.views.diagnosis import diagnosis
from distroml.model import NodeStatus, levels
from distroml.model.backups import LastBackup
from distroml.model.nodes.gpus import Gpu, GpuDevice, GpuReadings, GpuSample, GpuState
from distroml.model.nodes.host_failures import Exclusion, HostFailures
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.pools import HostStatus, Pool, PoolHost, PoolSettings
from distroml.model.reports import (
    INSTALLED_OVER,
    Condition,
    CredentialFact,
    DiskFact,
    NodeReport,
    Reach,
    TooFar,
)
from tests.fake_nodes import fake_nodes, says
from tests.http.node import MemoryNode, Observed, Raft, served

NOW, DAY_S = time.time(), 86_400
DISK = DiskFact(use="data", size_bytes=2**30, free_bytes=2**29, inodes=1000, free_inodes=500)
CA = CredentialFact(use="links_ca", expires_at=NOW + 15 * DAY_S, shown="old", accepted=("old",))
WELL = Condition(disks=(DISK, replace(DISK, use="store")), credentials=(CA,))
WELL_READ = GpuReadings(samples=(GpuSample(uuid="GPU-0", ecc_errors=0),))
Harm = Callable[[MemoryNode], object]


def sound_cluster() -> MemoryNode:
    """Voters a, b and c, and the learner d, as a knows them."""
    node = MemoryNode()
    node.raft_view = Raft(voters=("a", "b", "c"))
    for name in "abcd":
        node.register(name)
        report = NodeReport(
            node=name, incarnation=1, sequence=1, at=NOW, slots=4, level=levels.NEWEST
        )
        node.reports[name] = Observed(replace(report, version="1", condition=WELL))
    state(last_backup=LastBackup(at=NOW - 6 * DAY_S, index=1, with_files=False))(node)
    return node


def state(**changes: Any) -> Harm:
    return lambda node: setattr(node.replica, "state", replace(node.state(), **changes))


def registered(name: str, **changes: Any) -> Harm:
    def harm(node: MemoryNode) -> None:
        nodes = node.state().nodes
        state(nodes={**nodes, name: replace(nodes[name], **changes)})(node)

    return harm


def raft(**changes: Any) -> Harm:
    return lambda node: setattr(node, "raft_view", replace(node.raft_view, **changes))


def seen(name: str, **changes: Any) -> Harm:
    return lambda node: node.reports.update({name: replace(node.reports[name], **changes)})


def reports(name: str, **changes: Any) -> Harm:
    return lambda node: seen(name, report=replace(node.reports[name].report, **changes))(node)


def finds(name: str, **changes: Any) -> Harm:
    return reports(name, condition=replace(WELL, **changes))


def disks(**changes: Any) -> Harm:
    return finds("b", disks=tuple(replace(one, **changes) for one in WELL.disks))


def ca(**changes: Any) -> Harm:
    return finds("b", credentials=(replace(CA, **changes),))


def gpus(name: str, count: int = 1, readings: GpuReadings = WELL_READ, **changes: Any) -> Harm:
    devices = (
        GpuDevice(uuid=f"GPU-{n}", index=n, model="H100", memory_bytes=1) for n in range(count)
    )
    has = registered(name, gpus=tuple(Gpu(device=one, **changes) for one in devices))
    return lambda node: (has(node), reports(name, gpus=readings)(node))


def pool(**changes: Any) -> Harm:
    return state(pools={"p": Pool(name="p", settings=PoolSettings(), **changes)})


def found(*harms: Harm) -> list[str]:
    node = sound_cluster()
    for harm in harms:
        harm(node)
    facts = node.state(), node.observed(), node.raft(), node.differs
    result = diagnosis(*facts, name="a", now=NOW, caught_up=node.caught_up())
    findings = [(check, one) for check, some in result.checks.items() for one in some]
    serious = [(check, one) for check, one in findings if one.severity != "note"]
    assert all(one.advice for _, one in serious)
    return [f"{one.severity} {check} {one.node}: {one.problem}" for check, one in serious]


@pytest.mark.parametrize(
    ("harm", "begins"),
    [
        (seen("c", connected=False), "error voters c: this voter is down"),
        (seen("c", age_s=11), "error voters c: this voter is down"),
        (finds("c", awaits="it is new"), "error voters c: its vote does not count: it is new"),
        (raft(voters=("a", "b")), "warning voters None: 2 voters survive no more failures than 1"),
        (lambda node: node.differs.update(b=7), "error voters b: its state differs"),
        (seen("d", connected=False), "warning nodes d: this learner is down"),
        (
            registered("d", failures=HostFailures(aside_for=("*",))),
            "warning nodes d: it is excluded",
        ),
        (
            registered(
                "d", failures=HostFailures(exclusions=(Exclusion(project="p", job_ids=("j",)),))
            ),
            "warning nodes d: it is excluded for job j until that ends",
        ),
        (reports("d", unfit="no torch"), "error nodes d: it cannot start workers: no torch"),
        (gpus("b", state=GpuState.QUARANTINED), "warning gpus b: GPU 0 (GPU-0) is quarantined"),
        (gpus("b", 5), "warning gpus b: only 4 of its 5 GPUs can be used at once"),
        (gpus("b", readings=GpuReadings(problem="it hangs")), "warning gpus b: it hangs"),
        (gpus("b", readings=GpuReadings(misfit="old. Run pip")), "warning gpus b: old"),
        (
            gpus("b", readings=GpuReadings(samples=(GpuSample(uuid="GPU-0", ecc_errors=1),))),
            "warning gpus b: GPU 0 (GPU-0) is not out of use",
        ),
        (reports("b", inventory=Inventory(gpus=8)), "warning gpus b: it finds no nvidia-smi"),
        (lambda node: [gpus(name)(node) for name in "bc"], "warning gpus c: it offers GPUs that b"),
        (finds("b", unlinked=("c", "gone")), "error links b: it has no link with c"),
        (
            finds("d", too_far=TooFar(voter="c", round_trip_ms=180, allowed_ms=50, flags="")),
            "warning links d: a round trip to voter c takes 180 ms, and its timeouts allow for 50",
        ),
        (reports("b", reach=Reach(apart=("c",))), "warning links b: its ranks cannot connect"),
        (disks(free_bytes=2**26), "warning disks b: its data disk has 64.0 MiB of 1.0 GiB free"),
        (disks(free_inodes=99), "warning disks b: its data disk has 99 of 1,000 inodes free"),
        (disks(trouble="read-only"), "error disks b: it gets no ranks: read-only"),
        (reports("d", broken="its log"), "error disks d: it gets no ranks: its log"),
        (finds("b", snapshot_error="too large"), "error disks b: its log grows"),
        (ca(expires_at=NOW + DAY_S), "warning certificates b: the CA of the links expires on"),
        (ca(expires_at=NOW), "error certificates b: the CA of the links expired on"),
        (ca(use="api", shown="", refused="cut off"), "warning certificates b: it keeps"),
        (
            ca(shown="new", accepted=("old", "new")),
            "error certificates b: the CA of the links that it uses is unknown to a, c, d",
        ),
        (finds("a", clock_set_s=60.0), "warning clocks a: its clock is 60 s ahead of that of b"),
        (reports("c", at=NOW - 5), "warning clocks c: its clock is 5 s behind"),
        (reports("c", version="2"), "warning versions None: the nodes run different versions"),
        (
            reports("c", broken=INSTALLED_OVER, condition=replace(WELL, replaced_files="replaced")),
            "warning versions c: replaced",
        ),
        (state(level=levels.NEWEST - 1), "warning versions None: the upgrade from level"),
        (reports("c", condition=None), "warning versions None: disks, certificates and clocks of"),
        (pool(trouble="expired"), "warning pools None: pool p cannot use its provider: expired"),
        (pool(failures=1, failure="sold out"), "warning pools None: pool p did not get the hosts"),
        (pool(strays=("p-1",)), "warning pools None: the provider lists hosts that pool p"),
        (pool(hosts={"d": PoolHost(only_copy="code")}), "warning pools d: pool p keeps this host"),
        (pool(hosts={"d": PoolHost(status=HostStatus.DRAINING)}), "warning pools d: it has been"),
        (finds("a", copies_missing=3), "warning copies None: missing copies of"),
        (finds("a", files_lost=1), "error copies None: files of"),
        (state(last_backup=None), "warning backup None: no backup was ever made"),
        (
            state(last_backup=LastBackup(at=NOW - 8 * DAY_S, index=1, with_files=True)),
            "warning backup None: the last one is 8 days old",
        ),
    ],
)
def test_one_fault_is_one_finding(harm: Harm, begins: str) -> None:
    (only,) = found(harm)
    assert only.startswith(begins)


def test_what_is_harmless_is_no_finding() -> None:
    left = registered("d", status=NodeStatus.LEFT), seen("d", connected=False)
    late = reports("c", at=NOW - 8), seen("c", age_s=8)
    assert found(*left, *late, registered("b", drained=True), ca(accepted=("old", "new"))) == []


def test_a_drained_gpu_and_a_driver_without_gpus_are_harmless() -> None:
    no_driver = reports("c", gpus=GpuReadings(problem="it couldn't communicate with the driver"))
    assert found(gpus("b", drained=True, state=GpuState.QUARANTINED), no_driver) == []


def test_without_a_leader_reports_say_who_is_down() -> None:
    lines = found(raft(leader=None), seen("b", connected=False), finds("c", awaits="it is new"))
    assert lines[0] == "error voters None: a knows no leader; 1 of 3 voters count, and 2 must"
    assert len(lines) == 3


def test_a_state_that_is_not_replayed_yet_is_not_judged() -> None:
    (only,) = found(state(level=1, last_backup=None), lambda one: setattr(one, "knows_all", False))
    assert only.startswith("warning voters a: it has not caught up")


async def test_a_broken_node_says_so_and_stays_behind_a_load_balancer() -> None:
    node = sound_cluster()
    reports("a", broken="the disk is full")(node)
    async with served(node) as api:
        ready = await api.get("/ready")
        assert ready.status == 503
        assert "the disk is full" in ready.json["detail"]
        assert (await api.get("/ready?leader=optional")).status == 200
        assert (await api.get("/health")).json["reason"] == "the disk is full"
        assert (await api.get("/api/cluster/nodes")).json["nodes"][0]["unfit"] == "the disk is full"
        metrics = (await api.get("/metrics")).body.decode()
    assert 'distroml_node_broken{node="a"} 1.0' in metrics
    assert 'distroml_node_disk_free_inodes{disk="store",node="b"} 500.0' in metrics
    assert "distroml_links_ca_certificate_expiry_timestamp_seconds 1" in metrics


def health(name: str, reason: str = "") -> Any:
    return says({"node": name, "reason": reason, "version": "1"})


async def test_a_node_that_runs_unheard_is_asked_itself_and_gets_no_token() -> None:
    node, tokens = sound_cluster(), []

    async def cut_off(request: Any) -> Any:
        tokens.append(request.headers.get("Authorization"))
        return await health("c", "no leader is known")(request)

    async with served(node) as api, fake_nodes(health("b"), cut_off, health("d")) as others:
        for name, url in zip("abcd", [api.base, *(one.url for one in others)], strict=True):
            registered(name, http=url)(node)
        seen("c", connected=False)(node)
        async with AsyncClient(api.base, token="secret") as client:
            answer = await client.doctor()
    (finding,) = answer["checks"]["api"]
    assert (
        finding["problem"]
        == "it runs, but a gets no reports from it; its status: no leader is known"
    )
    assert (answer["seen_from"], answer["errors"], tokens) == ("a", 2, [None])


async def test_a_node_without_a_diagnosis_still_tells_its_health() -> None:
    async def older(request: Any) -> Any:
        missing = says({"type": "/problems/not-found", "detail": "No such route."}, 404)
        return await (health("a", "no leader") if request.path == "/health" else missing)(request)

    async with fake_nodes(older) as (fake,), AsyncClient(fake.url, token="") as client:
        answer = await client.doctor()
    said, unchecked = (one["problem"] for one in answer["checks"]["api"])
    assert said == "no leader"
    assert unchecked.startswith("nothing else was checked")
