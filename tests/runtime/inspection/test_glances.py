"""All launchers of a stalled run share one look at the ranks, whose cost grows only for the leader."""

import asyncio

import msgspec
import pytest

from distroml.errors import Conflict
from distroml.runtime.inspection import glances, wire
from distroml.runtime.inspection.cluster import MAX_STACKS_BYTES
from distroml.runtime.inspection.glances import Glances, glance_of
from tests.cli.report import large
from tests.cli.report.large import HOSTS, LEADER, NAMES, RANKS, Hosts, standing
from tests.runtime.inspection.holdups.scenes import group, rank, stacks_of


async def test_a_glance_is_shared_while_it_is_taken_and_then_goes_stale(monkeypatch):
    monkeypatch.setattr(glances, "SHARED_S", 0.0)
    shared, taken = Glances(), []

    async def take():
        taken.append(1)
        return len(taken)

    assert await asyncio.gather(*(shared.share("key", take) for _ in range(3))) == [1, 1, 1]
    async with asyncio.timeout(10):
        while await shared.share("key", take) == 1:  # noqa: ASYNC110
            await asyncio.sleep(0)
    assert len(taken) == 2


def test_the_position_changes_with_any_ranks_collectives():
    same, again, moved = (
        glance_of(stacks_of(rank(groups=[group(10)]), rank(groups=[group(entered)]))).position
        for entered in (10, 10, 11)
    )
    assert same == again != moved


@pytest.mark.slow
async def test_a_thousand_launchers_that_ask_at_once_cost_each_host_one_dump_and_a_few_frames():
    run = large.training()
    hosts = Hosts(run, lambda number: standing(number, late=(4099,)))
    answers = await asyncio.gather(*(each.glance(run.job(), force=True) for each in hosts.nodes.values()))  # fmt: skip
    assert {(each.stacks.holdup.ranks, each.position) for each in answers} == {((4099,), answers[0].position)}  # fmt: skip
    assert len(answers[-1].stacks.holdup.places[1].standing.ranks) == RANKS - 1
    assert set(hosts.dumps.values()) == {1}
    assert (hosts.frames.pop(LEADER), set(hosts.frames.values())) == (4 * (HOSTS - 1), {4})
    assert hosts.bytes.pop(LEADER) < HOSTS * 8000
    assert max(hosts.bytes.values()) < 8000
    with pytest.raises(Conflict):
        await hosts.nodes[NAMES[1]]._exchange.ask(LEADER, wire.TakeGlance("job-1", 2, False), wire.Glance, 60)  # fmt: skip


@pytest.mark.slow
async def test_the_leader_sees_all_ranks_wait_and_any_node_shows_their_stacks():
    run = large.training()
    hosts = Hosts(run, standing)
    assert (await hosts.nodes[LEADER].sight(run.job())).all_wait
    shown = await hosts.nodes[NAMES[1]].stacks(run.job())
    assert len(msgspec.msgpack.encode(shown)) < MAX_STACKS_BYTES
    assert shown.stacks[0].ranks == tuple(range(RANKS))
