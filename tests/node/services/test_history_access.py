"""A learner of a large cluster gives the same answers as a voter, whatever is lost on the way. In virtual time."""

from __future__ import annotations

import asyncio
import functools
import math
import random
import selectors

import pytest

from distroml.consensus.transport.frames import LinkLimits
from distroml.errors import InvalidRequest, NotFound, Unavailable
from distroml.model.levels import Feature
from distroml.node.services.history_access import NEWEST_WAIT_S, HistoryAccess
from distroml.node.services.history_view import HistoryView
from distroml.runtime.history import forwarding
from distroml.runtime.history.log_pages import LogRequest
from distroml.runtime.history.newest import Newest
from distroml.runtime.history.placement import Placement
from distroml.runtime.history.records import encode_log
from distroml.runtime.history.storage.store import HistoryStore
from distroml.spec import FEW_HOSTS
from tests.runtime.history.histories import JOB, key, lines, metric

VOTERS = "abc"


class Skipping(selectors.SelectSelector):
    now_s = 0.0

    def select(self, timeout=None):
        assert timeout is not None, "nothing will ever happen"
        self.now_s += timeout
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self):
        self.clock = Skipping()
        super().__init__(self.clock)

    def time(self):
        return self.clock.now_s

    def run_in_executor(self, executor, function, *arguments):
        async def inline():
            return function(*arguments)

        return self.create_task(inline())


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**arguments):
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(asyncio.wait_for(test(**arguments), 3600))

    return run


class Links:
    def __init__(self, name, world):
        self.name, self.world = name, world

    def subscribe(self, channel, handler):
        self.world.handlers[self.name] = handler

    def connected(self, peer):
        return peer not in self.world.down

    def send(self, peer, channel, body):
        world, loop = self.world, asyncio.get_running_loop()
        world.sent.append((peer, len(body)))
        if (world.down | world.frozen).isdisjoint((self.name, peer)):
            for _ in range(world.chance.choice((1, 1, 2)) * (world.chance.random() >= world.loss)):
                delay_s = world.chance.uniform(0.001, 0.02)
                loop.call_later(delay_s, world.handlers[peer], self.name, body)
        return True


class World:
    """Three voters with the same history, of which ``a`` leads, and a learner ``x`` with none."""

    def __init__(self, directory, seed=0, loss=0.0):
        self.chance, self.loss, self.nodes = random.Random(seed), loss, FEW_HOSTS + 1
        self.down, self.frozen, self.starting, self.behind = set(), set(), set(), set()
        self.handlers, self.sent = {}, []
        self.stores = {name: HistoryStore(directory / name) for name in VOTERS + "x"}
        self.voter, self.learner = (list(map(self._access, self.stores))[at] for at in (0, -1))
        values = [metric(step, loss=1 / step, norm=math.inf) for step in range(1, 300)]
        self.record(key(kind="metrics"), values)
        for rank in range(3):
            self.record(key(rank), lines(0, 100))

    def _access(self, name):
        return HistoryAccess(
            name,
            HistoryView(self.stores[name], lambda job_id: asyncio.sleep(0)),
            Links(name, self),
            placement=lambda: Placement(
                Feature.HISTORY_PLACEMENT, self.nodes, VOTERS, name not in self.starting
            ),
            leader=lambda: "a",
            is_behind=lambda job_id: name in self.behind,
        )

    def record(self, stream, records, at=VOTERS):
        for name in at:
            store = self.stores[name]
            store.append(stream, store.next_seq(stream), records, local=False)
            store.flush()

    def asked(self):
        return {peer for peer, _ in self.sent} - {"x"}


async def answers(node):
    page = await node.log_page(JOB, LogRequest(text="line 1", limit=7))
    batch = await node.read_after(JOB, None, 50)
    return [
        await node.latest_metrics(JOB),
        await node.metric_series(JOB, "loss", 5, 250, 20),
        await node.metric_series(JOB, "norm", 0, None, 1000, rank=0),
        await node.metric_extreme(JOB, "loss", highest=False),
        await node.metric_extreme(JOB, "other", highest=True),
        await node.log_lines(JOB, 1, 10),
        page,
        await node.log_page(JOB, LogRequest(cursor=page.after, backward=True)),
        batch,
        await node.read_after(JOB, batch.position, 1000),
        await node.end_position(JOB),
        [one async for one in node.files(JOB)],
    ]


@pytest.mark.parametrize(("seed", "loss"), [(0, 0.0), *((seed, 0.5) for seed in range(4))])
@in_virtual_time
async def test_a_learner_answers_as_a_voter_does(tmp_path, monkeypatch, seed, loss):
    monkeypatch.setattr(forwarding, "PART_BYTES", 8000)
    world = World(tmp_path, seed, loss)
    assert await answers(world.learner) == await answers(world.voter)
    assert max(size for _, size in world.sent) < 8100
    assert not world.stores["x"].jobs()


@in_virtual_time
async def test_a_long_query_is_worked_on_once_and_the_leader_is_spared(tmp_path, monkeypatch):
    world, began = World(tmp_path), []

    async def slowly(view, job_id):
        began.append(job_id)
        await asyncio.sleep(4 * forwarding.SILENCE_S)
        return "end"

    monkeypatch.setattr(HistoryView, "end_position", slowly)
    assert await world.learner.end_position(JOB) == "end"
    assert began == [JOB]
    assert world.asked() in ({"b"}, {"c"})


@in_virtual_time
async def test_an_answer_may_be_larger_than_a_frame_and_its_lines_all_alike(tmp_path):
    world, line = World(tmp_path), "\N{ROCKET}" * 4096
    world.record(key(9), [encode_log(1.0, line)] * 300)
    assert [one.line for one in await world.learner.log_lines(JOB, 9, 300)] == [line] * 300
    sizes = [size for _, size in world.sent]
    assert max(sizes) < LinkLimits().frame_bytes < sum(sizes)


@in_virtual_time
async def test_errors_are_those_of_a_voter(tmp_path):
    learner = World(tmp_path).learner
    with pytest.raises(InvalidRequest, match="cursor is not one") as caught:
        await learner.log_page(JOB, LogRequest(cursor="nonsense"))
    assert caught.value.field == "cursor"
    with pytest.raises(NotFound, match="has no line"):
        await learner.log_page(JOB, LogRequest(line="1.0.999.abcd"))
    with pytest.raises(ValueError, match="cursor is not one"):
        await learner.read_after(JOB, "nonsense", 1)


@pytest.mark.parametrize("trouble", ["down", "frozen", "starting", "behind"])
@in_virtual_time
async def test_another_voter_is_asked_and_without_any_there_is_no_empty_answer(tmp_path, trouble):
    world = World(tmp_path)
    world.record(key(), lines(100, 101, at=5.0), at="a")
    getattr(world, trouble).update("bc")
    for _ in range(2):
        world.sent.clear()
        assert [one.line for one in await world.learner.log_lines(JOB, 0, 1)] == ["line 100"]
    assert world.asked() == {"a"}
    getattr(world, trouble).add("a")
    with pytest.raises(Unavailable, match="node 'x' got no answer"):
        await world.learner.log_lines(JOB, 0, 1)


@in_virtual_time
async def test_newest_values_come_in_one_query_and_outlast_the_voters(tmp_path):
    world, loop = World(tmp_path), asyncio.get_running_loop()
    jobs = [JOB, *(f"other-{number}" for number in range(100))]
    found = await world.learner.newest_of_all(jobs)
    assert found == await world.voter.newest_of_all(jobs)
    assert (found[0].step, found[1]) == (299, Newest())
    assert len([peer for peer, _ in world.sent if peer != "x"]) == 1
    for trouble in (world.frozen, world.down):
        trouble.update(VOTERS)
        began_s = loop.time()
        assert await world.learner.newest(JOB) == found[0]
        assert loop.time() - began_s < 2 * NEWEST_WAIT_S


@pytest.mark.parametrize("seed", range(4))
@in_virtual_time
async def test_a_follower_gets_each_line_once_while_voters_and_sizes_change(tmp_path, seed):
    world, wake, seen = World(tmp_path, seed, loss=0.5), asyncio.Event(), []
    position = await world.learner.end_position(JOB)

    async def write():
        for number in range(60):
            world.record(key(7), [encode_log(number, str(number))], at=VOTERS + "x")
            if number % 5 == 0:
                world.down = {world.chance.choice(VOTERS)}
                world.nodes = FEW_HOSTS + (world.chance.random() < 0.8)
            await asyncio.sleep(0.7)

    writing = asyncio.create_task(write())
    with world.learner.watch(JOB, wake):
        while len(seen) < 60:
            await wake.wait()
            wake.clear()
            batch = await world.learner.read_after(JOB, position, 100)
            seen += [int(record.line) for record, _ in batch.records if record.rank == 7]
            position = batch.position
    await writing
    assert seen == list(range(60))


@in_virtual_time
async def test_a_follower_is_woken_by_a_voter_and_costs_nothing_once_it_has_gone(tmp_path):
    world, wake = World(tmp_path), asyncio.Event()
    with world.learner.watch(JOB, wake):
        await world.learner.read_after(JOB, None, 1)
        await asyncio.sleep(1)
        wake.clear()
        world.record(key(), lines(100, 101))
        await asyncio.wait_for(wake.wait(), 0.1)
    await asyncio.sleep(30)
    world.sent.clear()
    await asyncio.sleep(30)
    assert not world.sent
