"""The scheduler: whole gangs, in order, spread, and never a slot twice."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.model import Job, Member
from distroml.model import commands as c
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.scheduling.occupancy import (
    assigned_places,
    leftover_workers,
    possible_workers,
)
from distroml.runtime.coordinator.scheduling.placement import Request, describe, place
from distroml.runtime.coordinator.scheduling.scheduler import schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from tests.builders import Log, form, members, node, running, submit


def host(name: str, free: int, slots: int | None = None, *, ready: bool = True) -> Host:
    slots = free if slots is None else slots
    return Host(node=name, incarnation=1, slots=slots, free=free, ready=ready)


def request(
    job_id: str, workers: int, *, index: int = 0, priority: int = 0, **fields: object
) -> Request:
    return Request(
        job_id=job_id,
        workers=workers,
        priority=priority,
        submit_index=index,
        **fields,  # type: ignore[arg-type]
    )


@pytest.mark.parametrize(
    ("workers", "hosts", "spread"),
    [
        (4, [host("a", 2), host("b", 2)], "4 workers on a(2), b(2)"),
        (4, [host("c", 4), host("a", 4), host("b", 4)], "4 workers on a(2), b(1), c(1)"),
        (4, [host("a", 1), host("b", 3)], "4 workers on b(3), a(1)"),
        (3, [host("a", 2), host("b", 4)], "3 workers on b(2), a(1)"),
        (1, [host("b", 4), host("a", 4)], "1 worker on a(1)"),
        (2, [host("a", 0), host("b", 2), host("c", -1)], "2 workers on b(2)"),
    ],
)
def test_a_gang_is_spread_over_the_nodes(workers: int, hosts: list[Host], spread: str) -> None:
    placed = place(request("job", workers), hosts)
    assert placed is not None
    assert describe(placed.members) == spread


def test_ranks_of_a_node_are_adjacent() -> None:
    placed = place(request("job", 5), [host("a", 3), host("b", 3)])
    assert placed is not None
    assert [(m.rank, m.local_rank, m.node) for m in placed.members] == [
        (0, 0, "a"),
        (1, 1, "a"),
        (2, 2, "a"),
        (3, 0, "b"),
        (4, 1, "b"),
    ]


def test_all_ranks_or_none() -> None:
    plan = schedule([request("job", 4)], [host("a", 2, 4), host("b", 0, 2)])
    assert plan.placements == {}
    assert plan.waiting == {"job": "needs 4 slots; 2 of 6 are free on a"}


def test_a_large_job_at_the_head_is_not_overtaken() -> None:
    queue = [request("large", 4, index=1), request("small", 1, index=2)]
    plan = schedule(queue, [host("a", 2, 4)])
    assert plan.placements == {}
    assert plan.waiting["small"] == "needs 1 slot; 2 of 4 are free on a; ahead of it: large"


def test_a_job_larger_than_the_cluster_does_not_block_the_others() -> None:
    queue = [request("huge", 100, index=1), request("small", 1, index=2)]
    plan = schedule(queue, [host("a", 2)])
    assert list(plan.placements) == ["small"]
    assert plan.waiting["huge"] == (
        "needs 100 slots; 2 of 2 are free on a; start more nodes, or set resources.min_workers"
    )


def test_a_job_keeps_its_place_while_a_lost_node_may_return() -> None:
    queue = [request("large", 4, index=1), request("small", 1, index=2)]
    assert schedule(queue, [host("a", 2)], returning_slots=2).placements == {}
    assert list(schedule(queue, [host("a", 2)]).placements) == ["small"]


def test_priority_then_recovery_then_submission() -> None:
    queue = [
        request("late", 1, index=9),
        request("early", 1, index=1),
        request("recovering", 1, index=5, recovering=True),
        request("urgent", 1, index=7, priority=3),
    ]
    plan = schedule(queue, [host("a", 4)])
    assert list(plan.placements) == ["urgent", "recovering", "early", "late"]


def test_a_job_in_backoff_keeps_its_slots_without_blocking_the_rest() -> None:
    queue = [
        request("failed", 2, index=1, recovering=True, held="it restarts 0.4 s after the failure"),
        request("first", 2, index=2),
        request("second", 1, index=3),
    ]
    plan = schedule(queue, [host("a", 4)])
    assert list(plan.placements) == ["first"]
    assert plan.waiting["failed"] == "it restarts 0.4 s after the failure"
    assert plan.waiting["second"] == "needs 1 slot; 0 of 4 are free"


def test_a_recovering_job_prefers_warm_nodes_if_they_suffice() -> None:
    hosts = [host("a", 4, ready=False), host("b", 2)]
    warm = place(request("job", 2, recovering=True), hosts)
    large = place(request("job", 3, recovering=True), hosts)
    assert warm is not None
    assert large is not None
    assert describe(warm.members) == "2 workers on b(2)"
    assert describe(large.members) == "3 workers on a(2), b(1)"


def survivors(*nodes: str) -> tuple[Member, ...]:
    return tuple(Member(rank, 0, name, 1) for rank, name in enumerate(nodes) if name)


@pytest.mark.parametrize(
    ("workers", "least", "left", "hosts", "where", "joining"),
    [
        (4, 4, ("a", "a", "", "b"), "a2 b2", "a a b b", (2,)),
        (4, 4, ("a", "a", "", "b"), "a2 b1 c1", "a a c b", (2,)),
        (4, 2, ("a", "a", "", "b"), "a2 b1", "a a b", ()),
        (4, 2, ("", "", "b", "b"), "b2", "b b", ()),
        (4, 2, ("", "a", "a", "a"), "a3 c1", "c a a a", (0,)),
        (3, 3, ("a", "b", "c"), "a1 b1", None, None),
        (2, 1, ("", ""), "c1", "c", (0,)),
    ],
)
def test_survivors_stay_where_they_are_and_keep_their_ranks_if_they_can(
    workers: int,
    least: int,
    left: tuple[str, ...],
    hosts: str,
    where: str | None,
    joining: tuple[int, ...] | None,
) -> None:
    wanted = request("job", workers, fewest=least, recovering=True, survivors=survivors(*left))
    placed = place(wanted, [host(one[0], int(one[1:])) for one in hosts.split()])
    if where is None:
        assert placed is None
        return
    assert placed is not None
    assert [member.node for member in placed.members] == where.split()
    assert placed.joining == joining


def test_a_dead_rank_comes_back_where_the_job_has_a_spare() -> None:
    wanted = request("job", 3, recovering=True, survivors=survivors("a", "", "b"), prepared=("c",))
    placed = place(wanted, [host("a", 4), host("b", 4), host("c", 1)])
    assert placed is not None
    assert [member.node for member in placed.members] == ["a", "c", "b"]


def test_survivors_may_stay_on_a_drained_node_where_nobody_else_may_come() -> None:
    drained = Host(node="a", incarnation=1, slots=4, free=4, closed=True)
    wanted = request("job", 3, recovering=True, survivors=survivors("a", "a"))
    placed = place(wanted, [drained, host("b", 2)])
    assert placed is not None
    assert [member.node for member in placed.members] == ["a", "a", "b"]
    assert place(request("job", 3), [drained, host("b", 2)]) is None


def test_spares_take_what_ranks_leave() -> None:
    plan = schedule(
        [request("one", 2, index=1, spares=3), request("two", 1, index=2)], [host("a", 4)]
    )
    assert [(m.rank, m.node) for m in plan.placements["one"].spares] == [(2, "a")]
    assert plan.placements["two"].spares == ()


_hosts = st.lists(
    st.builds(
        Host,
        node=st.sampled_from("abcdefg"),
        incarnation=st.just(1),
        slots=st.integers(0, 8),
        free=st.integers(-2, 8),
        ready=st.booleans(),
    ).filter(lambda h: h.free <= h.slots),
    unique_by=lambda h: h.node,
)
_requests = st.lists(
    st.builds(
        Request,
        job_id=st.text("xyz0123456789", min_size=1, max_size=5),
        workers=st.integers(1, 12),
        priority=st.integers(-2, 2),
        submit_index=st.integers(0, 20),
        recovering=st.booleans(),
        held=st.sampled_from(["", "", "restart in 1.0 s"]),
        spares=st.integers(0, 2),
        survivors=st.lists(
            st.builds(
                Member,
                rank=st.integers(0, 12),
                local_rank=st.just(0),
                node=st.sampled_from("abcdefgh"),
                incarnation=st.just(1),
            ),
            max_size=6,
            unique_by=lambda m: m.rank,
        ).map(tuple),
        prepared=st.lists(st.sampled_from("abcdefgh"), max_size=3).map(tuple),
        fewest=st.integers(0, 1),
    ),
    unique_by=lambda r: r.job_id,
    max_size=12,
)


@pytest.mark.integration
@given(_requests, _hosts)
def test_no_slot_is_given_twice_and_every_job_gets_an_answer(
    requests: list[Request], hosts: list[Host]
) -> None:
    plan = schedule(requests, hosts)
    given_out = Counter(m.node for placed in plan.placements.values() for m in placed.members)
    free = {h.node: max(0, h.free) for h in hosts}
    assert all(count <= free[name] for name, count in given_out.items())
    assert set(plan.placements) | set(plan.waiting) == {r.job_id for r in requests}
    assert not set(plan.placements) & set(plan.waiting)
    sizes = {r.job_id: (r.least, r.workers) for r in requests}
    for job, placed in plan.placements.items():
        least, most = sizes[job]
        assert least <= len(placed.members) <= most
        assert [member.rank for member in placed.members] == list(range(len(placed.members)))


@pytest.mark.integration
@given(_requests, _hosts, st.randoms())
def test_the_order_of_the_input_does_not_matter(
    requests: list[Request], hosts: list[Host], random: object
) -> None:
    shuffled, moved = list(requests), list(hosts)
    random.shuffle(shuffled)  # type: ignore[attr-defined]
    random.shuffle(moved)  # type: ignore[attr-defined]
    assert schedule(requests, hosts) == schedule(shuffled, moved)


@pytest.mark.integration
@given(_requests, _hosts)
def test_nothing_overtakes_a_job_that_could_fit(requests: list[Request], hosts: list[Host]) -> None:
    """Whoever starts would start too if all behind it were gone; and nobody starts past a waiting head."""
    plan = schedule(requests, hosts)
    total = sum(h.slots for h in hosts)
    order = sorted(
        requests, key=lambda r: (-r.priority, not r.recovering, r.submit_index, r.job_id)
    )
    blocked = False
    for one in order:
        if blocked:
            assert one.job_id in plan.waiting
        waits = one.job_id in plan.waiting and plan.waiting[one.job_id] != one.held
        blocked = blocked or (waits and one.least <= total)


@pytest.mark.integration
@given(st.integers(1, 24), _hosts)
def test_counts_differ_by_one_unless_a_node_is_full(workers: int, hosts: list[Host]) -> None:
    placed = place(request("job", workers), hosts)
    if placed is None:
        assert sum(max(0, h.free) for h in hosts) < workers
        return
    counts = Counter(m.node for m in placed.members)
    open_hosts = [h.node for h in hosts if h.free > counts[h.node]]
    if open_hosts:
        assert max(counts.values()) - min(counts[name] for name in open_hosts) <= 1
    by_node: dict[str, list[int]] = {}
    for member in placed.members:
        assert member.local_rank == len(by_node.setdefault(member.node, []))
        by_node[member.node].append(member.rank)
    assert all(ranks == list(range(ranks[0], ranks[-1] + 1)) for ranks in by_node.values())


# --- slots that are taken without an assignment ---


def worker(rank: int, generation: int = 1, **fields: object) -> WorkerFact:
    values = {"phase": WorkerPhase.TRAINING, "pid": 100 + rank, "run_id": "run-job-1"} | fields
    return WorkerFact(
        job_id="job-1",
        generation=generation,
        rank=rank,
        **values,  # type: ignore[arg-type]
    )


def report(*workers: WorkerFact, applied_index: int = 10**6) -> NodeReport:
    return NodeReport(
        node="a",
        incarnation=1,
        sequence=1,
        at=0.0,
        slots=4,
        workers=workers,
        applied_index=applied_index,
    )


def left_over(told: NodeReport, jobs: dict[str, Job]) -> int:
    return leftover_workers(told, jobs, assigned_places(jobs.values()))


def test_processes_of_ended_generations_hold_their_slots_until_they_are_gone() -> None:
    jobs = running(Log()).state.jobs
    assert left_over(report(worker(0)), jobs) == 0
    stray = worker(0, run_id="another")
    assert left_over(report(worker(0), stray), jobs) == 1
    assert left_over(report(worker(1)), jobs) == 1, "rank 1 belongs to node b"
    assert left_over(report(worker(1, exit_code=-9)), jobs) == 0
    dead = worker(1, phase=WorkerPhase.FAILED, pid=None)
    assert left_over(report(dead), jobs) == 0, "it was never spawned"


def test_processes_of_finished_and_forgotten_jobs_are_counted() -> None:
    log = running(Log())
    log.ok(c.CancelJob(job_id="job-1", reason="cancelled"))
    assert left_over(report(worker(0)), log.state.jobs) == 1
    log.ok(c.RemoveJob(job_id="job-1"))
    assert left_over(report(worker(0)), log.state.jobs) == 1


def test_a_start_that_the_agent_may_still_carry_out_is_counted() -> None:
    log = Log()
    log.ok(node("a"))
    log.ok(submit(workers=2))
    log.ok(form("job-1", 1, members("a", "a")))
    formed = log.state.index
    log.ok(c.CancelJob(job_id="job-1", reason="cancelled"))
    released = {"job-1": log.state.index}
    for seen, expected in [
        (report(applied_index=formed), 2),
        (report(worker(0), applied_index=formed), 1),
        (report(applied_index=log.state.index), 0),
    ]:
        assert possible_workers(seen, released, log.state.jobs) == expected


@pytest.mark.parametrize(
    ("workers", "nodes", "spread"),
    [
        (4, 1, {"b": 4}),
        (6, 1, {"b": 3, "c": 3}),
        (4, 2, {"b": 2, "c": 2}),
        (3, 8, dict.fromkeys("abc", 1)),
    ],
)
def test_a_script_takes_as_few_nodes_as_it_may(workers, nodes, spread) -> None:
    placed = place(request("j", workers, nodes=nodes), [host("a", 2), host("b", 4), host("c", 4)])
    assert Counter(member.node for member in placed.members) == spread
