"""Each verdict fails where it must, and a cluster that is too small never passes."""

from __future__ import annotations

import pytest

from distroml.sdk.selftest import hardware, verdicts
from distroml.sdk.selftest.findings import Check, Finding, Status, worst
from distroml.sdk.selftest.hardware import NodeCapacity, Pool
from distroml.sdk.selftest.records import (
    MARK,
    Holdings,
    Kill,
    Outcome,
    Probe,
    Start,
    Sum,
    record_in,
)
from distroml.sdk.selftest.report import markdown, report_of
from distroml.sdk.selftest.verdicts import MIB, Device

PLACE = NodeCapacity(name="a", alias="node-1", room=4, model="A100")
NO_GPUS = {"gpus": [], "nodes": []}


def device(index: int, attention: str = "same", place: NodeCapacity = PLACE, **fields) -> Device:
    probe = Probe(digests={"matmul": "same", "attention": attention}, torch="2.13", **fields)
    return Device(f"GPU {index}", place, probe, "job-1")


def ended(*records, digest: str = "same", **fields) -> Outcome:
    return Outcome(job_id="job-1", digest=digest, records=records, **fields)


def node(name: str, slots: int = 8, used: int = 0, status: str = "ALIVE") -> dict:
    return {"name": name, "slots": slots, "slots_used": used, "status": status, "reason": ""}


def gpu(node: str, index: int, model: str = "A100", **fields) -> dict:
    usual = {"usable": True, "in_use": False, "drained": False, "missing": False, "mig": False}
    named = {"node": node, "index": index, "model": model, "state": "HEALTHY", "reason": ""}
    return usual | named | fields


def said(findings) -> list[str]:
    return [f"{one.status} {one.text}" for one in findings]


def test_the_gpu_that_differs_from_most_is_named_and_a_tie_names_both() -> None:
    assert said(verdicts.bits([device(0), device(1, "other"), device(2)])) == [
        "failed GPU 1 computes other bits than most of A100 with torch 2.13: attention",
        "passed 2 x A100 with torch 2.13: the same bits from 2 kernels and their gradients",
    ]
    assert verdicts.faults([device(0), device(1, "other")]).keys() == {"GPU 0", "GPU 1"}


def test_models_are_not_compared_and_a_lone_gpu_does_not_pass() -> None:
    other = NodeCapacity(name="b", alias="node-2", room=1, model="H100")
    found = verdicts.bits([device(0), device(1, "other", other)])
    assert [one.status for one in found] == [Status.SKIPPED] * 2


@pytest.mark.parametrize(
    "fault", [{"error": "ECC"}, {"unstable": ("attention",)}, {"errors": {"matmul": 0.5}}]
)
def test_a_lone_gpu_can_fail(fault: dict) -> None:
    assert [one.status for one in verdicts.bits([device(0, **fault)])] == [Status.FAILED]


def test_what_the_cluster_knows_to_be_broken_fails_and_what_was_drained_is_skipped() -> None:
    gpus = [gpu("a", 0), gpu("a", 1, state="QUARANTINED"), gpu("a", 2, drained=True)]
    found = verdicts.inventory([node("a"), node("b", status="LOST")], NO_GPUS | {"gpus": gpus})
    assert said(found) == [
        "failed node-2 is lost",
        "failed GPU 1 of node-1 is quarantined",
        "skipped GPU 2 of node-1 is drained",
    ]


@pytest.mark.parametrize(
    ("fields", "advice"),
    [
        ({"shared_bytes": 64 * MIB}, ["--shm-size"]),
        ({"locked_bytes": 8 * MIB, "has_rdma": True}, ["ulimit -l"]),
        ({"locked_bytes": 8 * MIB}, []),
    ],
)
def test_dockers_default_limits_are_warned_of_where_they_matter(fields, advice) -> None:
    _, *warnings = verdicts.host(PLACE, Probe(**{"shared_bytes": 1024 * MIB} | fields), NO_GPUS)
    assert all(word in one.text for word, one in zip(advice, warnings, strict=True))


def test_jobs_go_to_the_free_gpus_of_the_commonest_model() -> None:
    nodes = [node("a"), node("b", used=7), node("c"), node("cpus", 64), node("mig")]
    gpus = [gpu("a", 0), gpu("a", 1), gpu("a", 2, in_use=True), gpu("b", 0), gpu("b", 1)]
    gpus += [gpu("c", 0, "H100"), gpu("c", 1, "H100", usable=False)]
    gpus += [gpu("mig", 0, "A100 1g.5gb", mig=True)] * 7
    places = hardware.places(nodes, gpus)
    pool = hardware.largest_pool(places, dict.fromkeys(places, Probe()))
    assert [(one.name, one.room) for one in pool.places] == [("a", 2), ("b", 1)]
    assert [len(pool.fewest_for(ranks)) for ranks in (2, 3)] == [1, 2]
    assert hardware.largest_pool(places, {places[3]: Probe()}) == Pool()


@pytest.mark.parametrize(
    ("killed", "text"),
    [
        (ended(Kill(moment="training"), failures=1), "passed zero: the same bits"),
        (ended(Kill(moment="training"), digest="other"), "failed zero, killed: it ends with other"),
        (ended(Kill(moment="training"), failures=2), "failed zero, killed: 2 failures after 1"),
        (ended(), "failed zero: no rank was killed"),
        (ended(problem="FAILED"), "failed zero, killed: the job did not complete"),
    ],
)
def test_a_killed_job_must_end_like_the_undisturbed_one(killed: Outcome, text: str) -> None:
    assert said([verdicts.same_end("zero", ended(), {"killed": killed})])[0].startswith(text)


def test_jobs_without_digests_are_not_equal() -> None:
    nothing = ended(digest="")
    assert verdicts.same_end("zero", nothing, {"resumed": nothing}).status is Status.FAILED


@pytest.mark.parametrize(
    ("held", "status"),
    [
        (lambda kill: {"gpu_bytes": min(kill, 5) * 100 * MIB}, Status.PASSED),
        (lambda kill: {"gpu_bytes": kill * 10 * MIB}, Status.FAILED),
        (lambda kill: {"files": kill}, Status.FAILED),
    ],
    ids=["caches fill", "communicators leak", "sockets leak"],
)
def test_a_survivor_must_stop_growing(held, status: Status) -> None:
    life = [Holdings(process="p", generation=one, held=held(one)) for one in range(1, 22)]
    killed = ended(*life, *[Kill(moment="training")] * 20)
    assert worst(one.status for one in verdicts.kills(ended(), killed, 20)) is status


def test_bandwidth_is_that_of_the_slowest_rank_and_sums_must_be_right() -> None:
    def measured(is_right: bool) -> Finding:
        sums = [
            Sum(name=name, seconds=seconds, is_right=is_right)
            for name in ("all-reduce", "ordered sum")
            for seconds in (0.5, 0.1)
        ]
        return verdicts.bandwidth("here", ended(*sums), 2, 10**9)

    assert measured(True).text.endswith("all-reduce 2 GB/s, ordered sum 2 GB/s")
    assert measured(False).status is Status.FAILED


def test_neighbours_must_not_share_a_gpu() -> None:
    assert "the same GPU" in verdicts.side_by_side([ended(Probe(gpu="GPU-1"))] * 2).text


def test_only_whole_records_are_read() -> None:
    line = MARK + '{"kind": "kill", "moment": "meeting"}'
    assert record_in(line, 3) == Kill(rank=3, moment="meeting")
    assert record_in(line[:-5], 3) is record_in("loss 1", 3) is None


@pytest.mark.parametrize(
    ("statuses", "held", "summary"),
    [
        (["passed", "warning"], True, "All held"),
        (["passed", "skipped"], True, "All that could be tested held"),
        (["skipped"], False, "Nothing could be tested"),
        (["passed", "failed"], False, "Failed: bits"),
    ],
)
def test_the_summary(statuses: list[str], held: bool, summary: str) -> None:
    findings = [Finding(Status(one), "text") for one in statuses]
    check = Check("bits", "Bits", worst(one.status for one in findings), 1.0, findings)
    report = report_of([check], version="1", quick=True)
    assert report.held is held
    assert f"\n{summary} (" in markdown(report)


def test_a_restart_with_the_same_bits_is_no_recovery_in_place() -> None:
    records = Start(rank=0), Start(rank=1), Kill(rank=1, moment="training"), Start(rank=1)
    assert verdicts.in_place("", ended(), ended(*records)).status is Status.PASSED
    assert verdicts.in_place("", ended(), ended(*records, Start(rank=0))).status is Status.FAILED


@pytest.mark.parametrize(("way", "status"), [("hierarchical", "passed"), ("flat", "skipped")])
def test_the_hierarchical_sum_passes_only_if_it_ran(way: str, status: str) -> None:
    killed = ended(Kill(moment="nccl"), record_in(f"Sums between hosts are {way}: why.", 0))
    findings = verdicts.across_hosts("here", ended(), killed, planned=1)
    assert [finding.status for finding in findings] == ["passed", status]
