"""Real workers find a flipped bit, name its rank, and end with the bits of a calm run."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.model.jobs.health import Remedy
from distroml.model.layout.placement import layout_of
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.spec import JobSpec
from tests.runtime.training.health.holders.runs import Death, Flip, Ran, run
from tests.runtime.training.strategies.harness import job, play, undisturbed
from tests.runtime.training.strategies.test_numerics import spec_of
from tests.runtime.worker.agent_stub import AgentStub

pytestmark = pytest.mark.slow

BACK, NONE = Remedy.ROLL_BACK, Remedy.NONE
UNSAVED: dict[str, Any] = {"checkpointing": {"enabled": False}}
LOCAL = {"distributed": {"sync_every_n_steps": 2}, "checkpointing": {"every_n_steps": 4}}
STRATEGIES: dict[str, dict[str, Any]] = {
    "data_parallel": {},
    "data_parallel-powersgd": {"compression": {"enabled": True, "method": "powersgd"}},
    "zero": {},
    "fsdp": {},
    "hsdp": {"distributed": {"mesh": {"replica": 2, "shard": 2}}},
    "pipeline": {},
    "tensor": {},
    "hybrid": {"distributed": {"mesh": {"pipeline": 2, "tensor": 2}}},
    "local_sgd": LOCAL,
    "diloco": LOCAL,
    "parameter_server": {"distributed": {"servers": 2, "max_staleness": 1}},
}


def small(name: str = "data_parallel", workers: int = 2, **fields: Any) -> JobSpec:
    workers = 4 if name in ("hsdp", "hybrid") else workers
    return job(name.partition("-")[0], workers, **STRATEGIES[name] | fields)


def undone(agent: AgentStub, spec: JobSpec, *faults: Flip | Death, **options: Any) -> Ran:
    ran = run(agent, spec, *faults, **options)
    assert ran.digests == {undisturbed(agent, spec).digest}, ran.anomalies
    return ran


def culprits(ran: Ran) -> list[int]:
    return [rank for some in ran.blamed for rank in some]


@pytest.mark.integration("in-12-weight-23")
@pytest.mark.parametrize(
    ("when", "step", "name", "bit"),
    [
        ("in", 12, "weight", 23),
        ("in", 1, "weight", 23),
        ("after", 12, "bias", 31),
        ("in", 6, "weight", 0),
        ("after", 7, "exp_avg_sq", 3),
        ("in", 7, "weight.exp_avg", 24),
    ],
)
def test_a_majority_names_the_culprit(
    agent: AgentStub, when: Any, step: int, name: str, bit: int
) -> None:
    ran = undone(agent, small(workers=3), Flip(1, step, when, name, bit))
    assert (ran.remedies, ran.blamed) == ([BACK], [[1]])
    assert ran.anomalies[0].trusted_step >= (step - 1) // 5 * 5 or ran.ranks[0].abandoned
    assert not ran.anomalies[0].is_faulty


@pytest.mark.integration("fsdp")
@pytest.mark.parametrize("name", STRATEGIES)
def test_each_strategy_undoes_a_flip_and_finds_whose_it_was(agent: AgentStub, name: str) -> None:
    step = 10 if name == "parameter_server" else 6  # at a meeting
    ran = undone(agent, small(name), Flip(1, step))
    assert (ran.remedies.count(BACK), culprits(ran)) == (1, [1])


@pytest.mark.parametrize("strategy", ["data_parallel", "zero", "pipeline"])
@pytest.mark.parametrize(
    "flip",
    [Flip(0, 2, "in", bit=0), Flip(1, 7, "in", "weight.exp_avg", 25), Flip(0, 12, bit=0)],
    ids=["lowest bit", "optimizer", "last step"],
)
def test_a_replay_decides_between_two_holders(agent: AgentStub, strategy: str, flip: Flip) -> None:
    ran = undone(agent, small(strategy), flip)
    assert (ran.remedies, ran.blamed) == ([BACK, NONE], [[], [flip.who]])


def test_the_outer_momentum_is_compared(agent: AgentStub) -> None:
    ran = undone(agent, small("diloco", 3), Flip(2, 6, name="outer_momentum"))
    assert ran.blamed == [[2]]


def test_zero_finds_a_flip_in_a_copy_that_the_next_gather_overwrites(agent: AgentStub) -> None:
    spec = small("zero", 3, distributed={"copies": 1})
    named = [undone(agent, spec, Flip(rank, 7, "in", "used.")) for rank in (1, 2)]
    assert [one.blamed for one in named] == [[[1]], [[2]]]
    assert any("the weights with which step 7" in one.anomalies[0].reason for one in named)


@pytest.mark.parametrize(("when", "step"), [("saving", 5), ("saving", 12), ("hashing", 12)])
def test_no_checkpoint_or_result_has_a_bit_that_flips_after_the_comparison(
    agent: AgentStub, when: Any, step: int
) -> None:
    ran = undone(agent, small(workers=3), Flip(0, step, when))
    assert ran.blamed == [[0]]
    for one in ran.checkpoints:
        calm = undisturbed(agent, small(workers=3, steps=one.step))
        assert state_digest(read_checkpoint(agent.store, one)[1]) == calm.digest


# --- between checkpoints ---


@pytest.mark.parametrize(("name", "step"), [("data_parallel", 8), ("fsdp", 8), ("local_sgd", 32)])
def test_holders_compare_without_checkpoints(agent: AgentStub, name: str, step: int) -> None:
    """The notes of the step after a traced one show a difference."""
    ran = undone(agent, small(name, steps=40, **UNSAVED), Flip(1, 6))
    assert ran.anomalies[0].step == step


@pytest.mark.parametrize("name", ["data_parallel", "parameter_server"])
def test_the_interval_can_be_set(agent: AgentStub, name: str) -> None:
    spec = small(name, health={"compare_every_n_steps": 3}, **UNSAVED)
    ran = run(agent, spec, Flip(1, 1))
    assert (ran.anomalies[0].step, culprits(ran)) == (3, [1])
    assert ran.digests == {undisturbed(agent, small(name, **UNSAVED)).digest}


def test_holder_comparison_can_be_disabled(agent: AgentStub) -> None:
    ran = run(agent, small(health={"compare_every_n_steps": 0}), Flip(1, 3))
    assert (ran.anomalies, len(ran.digests)) == ([], 2)


# --- the code's own, and hosts that keep flipping ---


@pytest.mark.integration("2")
@pytest.mark.parametrize("workers", [2, 3])
def test_a_difference_that_comes_again_is_left_to_the_code(agent: AgentStub, workers: int) -> None:
    ran = run(agent, small(workers=workers), Flip(1, 7, "in", always=True))
    assert (ran.remedies, ran.blamed[-1]) == ([BACK, NONE], [])
    assert "the code's own" in ran.anomalies[-1].reason
    assert [one.acquits for one in ran.anomalies] == [False, True]
    off = small(workers=workers, health={"compare_every_n_steps": 0})
    assert ran.digests == run(agent, off, Flip(1, 7, "in")).digests
    assert len(ran.digests) == 2


def test_difference_stays_attributed_to_user_code_after_a_kill(agent: AgentStub) -> None:
    ran = run(agent, small(workers=3), Flip(1, 2, "in", always=True), Death(2, 8))
    assert ran.remedies == [BACK, NONE]


@pytest.mark.parametrize("adapter", ["Unseeded", "NoisyWeights"])
def test_random_differences_of_the_code_blame_nobody(agent: AgentStub, adapter: str) -> None:
    ran = run(agent, job(workers=3, entrypoint=f"{__name__.rpartition('.')[0]}.adapters:{adapter}"))
    assert ran.blamed == ([[], []] if adapter == "Unseeded" else [])
    assert len(ran.digests) == (3 if adapter == "Unseeded" else 1)


@pytest.mark.parametrize("when", ["in", "after"])
@pytest.mark.parametrize(
    ("name", "nodes", "spare_node"),
    [
        ("data_parallel", "abc", "d"),
        ("data_parallel", "aab", ""),
        ("data_parallel", "ab", ""),
        ("zero", "abc", ""),
        ("fsdp", "ab", ""),
    ],
)
def test_a_host_that_keeps_flipping_is_faulty_and_changes_no_bit(
    agent: AgentStub, name: str, nodes: str, spare_node: str, when: Any
) -> None:
    spec = small(name, len(nodes), steps=80, checkpointing={"every_n_steps": 40})
    ran = undone(agent, spec, Flip("b", when=when, chance=0.1), nodes=nodes, spare_node=spare_node)
    assert {suspect.node for one in ran.anomalies for suspect in one.suspects} == {"b"}
    assert any(one.is_faulty for one in ran.anomalies)
    assert ran.remedies.count(BACK) <= 5


# --- with kills ---


@pytest.mark.parametrize("death", [Death(2, 9), Death(0, 12, "after")])
def test_a_newcomer_does_not_vote_for_the_survivor_that_it_copied(
    agent: AgentStub, death: Death
) -> None:
    damaged = int(death.who == 0)
    ran = undone(agent, small(workers=3), Flip(damaged, death.step - 1, "in"), death)
    assert culprits(ran) == [damaged]


def test_a_survivor_that_gives_up_a_piece_objects_first(agent: AgentStub) -> None:
    spec = small("fsdp", 4, resources={"min_workers": 3})
    before, after = layout_of(spec, "abcd"), layout_of(spec, "bcd")
    piece, rank = next(
        (piece, rank)
        for piece, ranks in enumerate(before.holders)
        for rank in ranks
        if 0 not in ranks and rank - 1 not in after.holders[piece]
    )
    (keeper,) = set(before.holders[piece]) - {rank}
    ran = undone(agent, spec, Flip(keeper, 7, piece=piece), Death(0, 8), shrinks=True)
    assert "have brought along" in ran.anomalies[0].reason


def test_a_flip_is_found_before_its_rank_dies(agent: AgentStub) -> None:
    ran = undone(agent, small(), Flip(1, 6, "in"), Death(1, 9))
    assert ran.remedies.count(BACK) == 1


def test_a_kill_in_the_replay_changes_nothing(agent: AgentStub) -> None:
    ran = undone(agent, small(), Flip(1, 9), Flip(0, 3), Death(0, 7))
    assert culprits(ran) == [0, 1]


# --- nodes that round differently ---


def mixed(agent: AgentStub, nodes: str, *faults: Flip) -> Ran:
    spec = spec_of("Small", workers=len(nodes))
    ran = run(agent, spec, *faults, nodes=nodes)
    assert ran.digests == {play(agent, spec, nodes=nodes).digest}
    return ran


@pytest.mark.parametrize("name", ["data_parallel", "zero", "fsdp", "tensor", "diloco"])
def test_rounding_is_no_difference(agent: AgentStub, name: str) -> None:
    spec = spec_of("Small", name, workers=4, steps=60)
    ran = run(agent, spec, nodes="axbx")
    assert (ran.anomalies, len(ran.digests)) == ([], 1)


@pytest.mark.parametrize(("nodes", "bit"), [("abx", 0), ("ax", 23), ("xab", 23)])
def test_alignment_does_not_spread_a_flip_of_rank_0(agent: AgentStub, nodes: str, bit: int) -> None:
    assert culprits(mixed(agent, nodes, Flip(0, 8, bit=bit))) == [0]


# --- GPUs ---


@pytest.mark.parametrize("name", ["data_parallel", "zero", "fsdp", "pipeline"])
def test_bit_flip_is_attributed_and_undone_on_gpus(
    agent: AgentStub, gpu_agent: AgentStub, name: str
) -> None:
    ran = run(gpu_agent, small(name, resources={"gpus_per_worker": 1}), Flip(1, 7))
    assert (culprits(ran), ran.digests) == ([1], {undisturbed(agent, small(name)).digest})
