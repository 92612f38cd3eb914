"""The table of owners: balanced, with the fewest shards on other nodes, through failures and planned changes."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from itertools import product
from typing import Any

import pytest
from msgspec.structs import replace

from distroml.model import Generation
from distroml.model import commands as c
from distroml.model.jobs.owners import owners_problem
from distroml.model.reports import WorkerPhase
from distroml.runtime.coordinator.scheduling.owners import deals_in_order, ownership
from distroml.runtime.coordinator.scheduling.placement import Placement, resize
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.spec import JobSpec, Resources, convert_spec
from tests.builders import Log, form, members, node, submit
from tests.runtime.coordinator.lifecycle.test_planned_changes import elastic
from tests.runtime.coordinator.scenes import Scene, only


class History:
    """The generations of an elastic job. Survivors and newcomers are numbered as by the scheduler."""

    def __init__(self, nodes: Sequence[str], workers: int = 0, **fields: Any) -> None:
        self.count = workers or len(nodes)
        self.spec = convert_spec({"resources": {"workers": self.count, "min_workers": 1}} | fields)
        self.now = Generation(number=1, members=members(*nodes), formed_at=0.0, reason="")

    @property
    def nodes(self) -> list[str]:
        """The node that owns each shard."""
        return [self.now.members[rank].node for rank in self.now.owners_of(self.count)]

    def change(
        self, lost: Sequence[int] = (), new: Sequence[str] = (), *, planned: bool = False
    ) -> int:
        """The next generation; returns how many shards are on another node."""
        before = self.nodes
        kept = [one for one in self.now.members if one.rank not in lost]
        hosts = [Host(node=one, incarnation=1, slots=9, free=new.count(one)) for one in {*new}]
        owned = ownership(
            self.spec, self.now, resize(kept, len(kept) + len(new), hosts, new), planned=planned
        )
        placed = owned.placement.members
        assert owners_problem(owned.owners, self.count, len(placed)) == ""
        assert Counter(one.node for one in placed) == Counter([*(one.node for one in kept), *new])
        self.now = replace(self.now, members=placed, owners=owned.owners, homes=owned.homes)
        self.reason = owned.reason
        return sum(old != now for old, now in zip(before, self.nodes, strict=True))


def fewest_moves(before: Sequence[str], ranks: Sequence[str]) -> int:
    """By trying each choice of the ranks that have one shard more."""
    share, left_over = divmod(len(before), len(ranks))
    moves = []
    for more in product((0, 1), repeat=len(ranks)):
        if sum(more) == left_over:
            room = Counter(
                n for n, one in zip(ranks, more, strict=True) for _ in range(share + one)
            )
            moves.append((Counter(before) - room).total())
    return min(moves)


@pytest.mark.parametrize("seed", range(12))
def test_no_balanced_table_moves_fewer_shards(seed: int) -> None:
    chance = random.Random(seed)
    count = chance.randint(2, 9)
    history = History(chance.choices("abcd", k=chance.randint(1, count)), count)
    for _ in range(40):
        size, before = len(history.now.members), history.nodes
        lost = chance.sample(range(size), chance.randint(0, size))
        staying = size - len(lost)
        new = chance.choices("abcde", k=chance.randint(not staying, count - staying))
        had_all = history.now.owners_of(count) == tuple(range(count))
        moved = history.change(lost, new, planned=chance.random() < 0.3)
        if had_all and staying + len(new) == count:
            assert history.now.owners == (), "rank r has shard r until the job has lacked a rank"
        else:
            assert moved == fewest_moves(before, [one.node for one in history.now.members])


def test_the_loss_of_one_rank_of_a_thousand_moves_one_shard_which_then_returns() -> None:
    nodes = [f"n{number}" for number in range(1000)]
    history = History(nodes, hyperparameters={"batch_size": 1000})
    assert history.change(lost=[417]) == 1
    assert history.reason == "1 logical shard moved to another node"
    assert history.now.homes == ((417, "n417"),)
    assert history.change(new=["n417"], planned=True) == 1
    assert (history.nodes, history.now.homes) == (nodes, ())


def test_a_survivor_with_another_rank_keeps_its_shard_and_a_node_those_of_a_lost_process() -> None:
    history = History("aaaaaa")
    history.change(lost=[2])
    assert history.now.owners == (0, 1, 0, 3, 4, 2)
    history = History("aabbcc")
    assert history.change(lost=[2]) == 0


def test_the_shards_of_a_lost_node_are_spread_and_stay_beside_their_neighbours() -> None:
    history = History("aaaabbbbcccc")
    history.change(lost=range(4, 8))
    assert "".join(history.nodes) == "aaaaaacccccc"


@pytest.mark.parametrize("order", ["bde", "edb", "dbe"])
def test_shards_return_to_their_nodes_in_whatever_order_those_do(order: str) -> None:
    history = History("abcdefgh")
    for name in "bde":
        history.change(lost=[one.rank for one in history.now.members if one.node == name])
    assert [history.change(new=[name], planned=True) for name in order] == [1, 1, 1]
    assert "".join(history.nodes) == "abcdefgh"


def test_a_new_node_gets_the_shard_that_had_no_rank_of_its_own() -> None:
    history = History("abcd")
    history.change(lost=[0])
    history.change(new=["x"], planned=True)
    assert "".join(history.nodes) == "xbcd"


def test_with_all_workers_newcomers_get_the_ranks_that_their_nodes_had() -> None:
    history = History("aabbcc")
    assert history.change(lost=range(6), new="ccaabb") == 0
    assert history.change(lost=[1, 4], new="ca") == 0
    assert history.now.owners == ()


def test_newcomers_are_not_renumbered_at_the_cost_of_their_neighbourhood() -> None:
    history = History("abab")
    history.change(lost=range(4), new="aabb")
    assert "".join(history.nodes) == "aabb"
    history = History("ccaaaabb", distributed={"strategy": "hsdp"})
    history.change(lost=range(8), new="aaaabbcc")
    assert "".join(history.nodes)[:4] in ("aaaa", "bbcc", "ccbb")


@pytest.mark.parametrize(
    ("fields", "in_order"),
    [
        ({}, False),
        ({"distributed": {"strategy": "hsdp"}}, False),
        ({"distributed": {"strategy": "hybrid", "mesh": {"replica": 2, "shard": 2}}}, False),
        ({"distributed": {"strategy": "hybrid", "mesh": {"shard": 2, "tensor": 2}}}, True),
        ({"distributed": {"strategy": "pipeline_parallel"}}, True),
        ({"script": "train.py"}, True),
    ],
)
def test_stages_slices_and_scripts_have_no_table(fields: dict[str, Any], in_order: bool) -> None:
    history = History("abcd", **fields)
    history.change(lost=[1])
    assert deals_in_order(history.spec) == (history.now.owners == ()) == in_order


def test_the_first_generation_has_no_table() -> None:
    spec = JobSpec(resources=Resources(workers=4, min_workers=1))
    assert ownership(spec, None, Placement(members(*"ab")), planned=False).owners == ()


# --- in the coordinator and the log --------------------------------------------------------------------------------


def after_loss_of_b(level: int) -> Scene:
    scene = elastic("a", "b", "b", "a", workers=4)
    scene.log.state = replace(scene.log.state, level=level)
    scene.lose("b")
    scene.step()
    scene.step(after_s=0.0)
    return scene


def test_below_its_level_there_is_no_table() -> None:
    generation = after_loss_of_b(6).job().generation
    assert generation is not None
    assert (generation.number, generation.owners, generation.homes) == (2, (), ())


def test_a_change_that_is_given_up_leaves_the_table_as_it_was() -> None:
    scene = after_loss_of_b(7)
    shrunk = scene.job().generation
    assert shrunk is not None
    assert shrunk.homes == ((1, "b"), (2, "b"))
    scene.train()  # b is heard again
    scene.step()
    grown = only(scene.step(after_s=10.0), c.FormGeneration).generation
    assert grown.owners == (0, 2, 3, 1)
    scene.hears("a", *(scene.worker(rank, generation=2, step=10) for rank in (0, 1)))
    scene.hears("b", *(scene.worker(rank, phase=WorkerPhase.CONNECTING) for rank in (2, 3)))
    scene.dies(2)
    undone = only(scene.step(), c.FormGeneration).generation
    assert (undone.owners, undone.homes) == (shrunk.owners, shrunk.homes)


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"owners": (0, 1)}, "has 2 logical shards, not 4"),
        ({"owners": (0, 1, 2, 0)}, "not the ranks 0 to 1"),
        ({"owners": (0, 1, 0, 0)}, "from 1 to 3 logical shards"),
        ({"homes": ((4, "b"),)}, "only 4 logical shards"),
    ],
)
def test_the_log_refuses_a_table_that_ranks_cannot_work_by(
    fields: dict[str, Any], said: str
) -> None:
    log = Log()
    log.ok(node("a"))
    log.ok(submit(resources=Resources(workers=4, min_workers=1)))
    assert said in log(form("job-1", 1, members("a", "a"), **fields)).outcome.detail
    assert log.job().generation is None
