"""Real workers on nodes that round differently end with one state, and those that become NaN say when."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distroml.model import FIRST_ARITHMETIC
from distroml.runtime.training.checkpointing.checkpointer import read_checkpoint
from distroml.runtime.training.checkpointing.digest import state_digest
from distroml.spec import JobSpec
from tests.runtime.training.health.holders.runs import run
from tests.runtime.training.strategies.harness import (
    ALL,
    Kill,
    Played,
    RankFailed,
    Resize,
    job,
    play,
)
from tests.runtime.training.strategies.numeric_adapters import NAN_STEP
from tests.runtime.worker.agent_stub import AgentStub, StubWorker

pytestmark = pytest.mark.slow

LOCAL = {"distributed": {"sync_every_n_steps": 2}}
STRATEGIES: dict[str, dict[str, Any]] = {
    "data_parallel": {},
    "data_parallel-powersgd": {"compression": {"enabled": True, "method": "powersgd"}},
    "zero": {},
    "fsdp": {},
    "pipeline": {},
    "tensor": {},
    "diloco": LOCAL,
    "parameter_server": {"distributed": {"servers": 2, "max_staleness": 1}},
}


def spec_of(adapter: str, name: str = "data_parallel", workers: int = 2, **fields: Any) -> JobSpec:
    entrypoint = f"tests.runtime.training.strategies.numeric_adapters:{adapter}"
    return job(name.partition("-")[0], workers, entrypoint=entrypoint, **STRATEGIES[name] | fields)


def steps_of(played: Played) -> set[tuple[int, int | None]]:
    return {(use.first_step, use.last_step) for use in played.outcome.platforms}


def on_nodes(agent: AgentStub, spec: JobSpec, nodes: str) -> list[StubWorker]:
    """Run a job and return its final workers. A difference that the code itself causes is replayed first."""
    return run(agent, spec, nodes=nodes).ranks


# --- nodes that round differently; ``play`` checks that all ranks end with one digest ---


@pytest.mark.integration("zero")
@pytest.mark.parametrize("name", STRATEGIES)
def test_unlike_nodes_end_with_the_state_of_their_checkpoint(agent: AgentStub, name: str) -> None:
    played = play(agent, spec_of("Small", name), nodes="ax")
    assert len({use.platform.rounding for use in played.outcome.platforms}) == 2
    assert state_digest(read_checkpoint(agent.store, played.checkpoint)[1]) == played.digest
    assert "round identically but differ" not in agent.log(played.ranks[0])


@pytest.mark.parametrize("name", ["data_parallel", "zero"])
def test_an_unlike_node_that_joins_and_leaves_is_named_with_its_steps(
    agent: AgentStub, name: str
) -> None:
    spec = spec_of("Small", name, workers=3, steps=14)
    events = Resize((0, "x", 1), step=1), Kill("x", step=9, replace=False)
    played = play(agent, spec, *events, nodes="ab")
    assert played.steps_lost == [0, 0]
    always, visitor = played.outcome.platforms
    assert (always.first_step, always.last_step, visitor.last_step) == (1, None, 9)
    assert visitor.first_step in (2, 3, 4)


def test_survivors_that_round_alike_go_on_with_one_state(agent: AgentStub) -> None:
    """The first new rank has its state from the unlike node, the survivor has its own."""
    events = Kill(2, step=3), Kill("x", step=4, replace=False)
    played = play(agent, spec_of("Small", workers=3), *events, nodes="xab")
    assert steps_of(played) == {(1, None), (1, 4)}


def test_a_checkpoint_in_the_middle_is_the_state_that_all_went_on_with(agent: AgentStub) -> None:
    spec = spec_of("Small", steps=8)
    resumed = play(agent, spec, Kill(ALL, step=6), nodes="ax")
    assert resumed.steps_lost == [1]
    assert resumed.digest == play(agent, spec, nodes="ax").digest


@pytest.mark.parametrize("adapter", ["Rebuilding", "Adaptive"])
def test_unlike_nodes_learn_what_like_ones_do(agent: AgentStub, adapter: str) -> None:
    like, unlike = (play(agent, spec_of(adapter), nodes=nodes) for nodes in ("ab", "xa"))
    assert unlike.outcome.metrics == pytest.approx(like.outcome.metrics, rel=1e-4)
    assert len(like.outcome.platforms) == 1


def test_learning_rates_that_differ_by_more_than_rounding_are_refused(agent: AgentStub) -> None:
    with pytest.raises(RankFailed, match=r"learning rate is 0\.02 on rank 1 and 0\.01 on rank 0"):
        play(agent, spec_of("OwnRate"), nodes="ax")


@pytest.mark.parametrize("nodes", ["ab", "abx"])
def test_a_difference_between_like_nodes_is_not_hidden(agent: AgentStub, nodes: str) -> None:
    first, second, *_ = on_nodes(agent, spec_of("Flipped", workers=len(nodes)), nodes)
    assert first.outcome.state_digest != second.outcome.state_digest
    assert ("Ranks 0 and 1 round identically but differ" in agent.log(first)) == ("x" in nodes)


def test_copies_are_aligned_without_checkpoints_and_a_large_difference_is_told(
    agent: AgentStub,
) -> None:
    spec = spec_of("Flipped", steps=103, checkpointing={"enabled": False})
    _, unlike = on_nodes(agent, spec, "ax")
    assert "step 100: This rank's 'model.0.weight'" in agent.log(unlike)


def test_a_job_of_the_first_arithmetic_is_aligned_only_at_its_end(
    agent: AgentStub, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan = agent.plan
    monkeypatch.setattr(
        agent,
        "plan",
        lambda *given: msgspec.structs.replace(plan(*given), arithmetic=FIRST_ARITHMETIC),
    )
    owner, unlike = on_nodes(agent, spec_of("Flipped"), "ax")
    assert "step 12: This rank's 'model.0.weight'" in agent.log(unlike)
    assert owner.outcome.state_digest == unlike.outcome.state_digest


# --- NaN ---


@pytest.mark.parametrize("name", ["data_parallel", "fsdp", "diloco", "parameter_server"])
def test_the_first_step_with_nan_is_known_after_all_ranks_were_killed(
    agent: AgentStub, name: str
) -> None:
    spec = spec_of("Diverging", name, checkpointing={"every_n_steps": 8})
    played = play(agent, spec, Kill(ALL, step=10))
    assert played.sources == ["checkpoint of step 8"]
    assert {one.outcome.not_finite_step for one in played.ranks} == {NAN_STEP}
    assert f"first not finite at step {NAN_STEP}" in agent.log(played.ranks[0])
    assert (played.checkpoint.finite, played.checkpoint.not_finite_step) == (False, NAN_STEP)


def test_a_checkpoint_with_a_finite_loss_and_an_infinite_weight_is_not_finite(
    agent: AgentStub,
) -> None:
    played = play(agent, spec_of("Overflowing", steps=5))
    assert (played.outcome.not_finite_step, played.checkpoint.finite) == (None, False)


def test_a_step_that_the_loss_scale_skips_and_a_mask_are_no_fault(agent: AgentStub) -> None:
    spec = spec_of("Diverging", precision="fp16", checkpointing={"every_n_steps": NAN_STEP})
    played = play(agent, spec)
    assert played.outcome.not_finite_step is None
    assert {shard.finite for one in played.ranks for shard in one.shards} == {True}
    assert "not finite" not in agent.log(played.ranks[0])
