"""Observed variables have the same bits after kills, on real workers."""

from __future__ import annotations

import pytest

from tests.runtime.training.state.changes.observed import adapters
from tests.runtime.training.strategies.harness import ALL, Kill, job, play, undisturbed

pytestmark = pytest.mark.integration
AGREED, BY_RANK = f"{adapters.__name__}:Agreed", f"{adapters.__name__}:ByRank"
NEVER = 10**6
"""An exchange that no run reaches: the adapter chooses the place."""


def test_a_ranks_own_state_outlives_it_and_is_in_checkpoints(agent):
    spec = job(workers=2, entrypoint=BY_RANK, evaluate_every_n_steps=2, model_options={"dies": 7})
    kills = Kill(ALL, step=6), Kill(1, step=7, exchange=NEVER), Kill(0, step=9)
    played = play(agent, spec, *kills)
    assert played.sources == ["checkpoint of step 5", "rank 0", "rank 1"]
    assert played.digest == undisturbed(agent, spec).digest


@pytest.mark.slow
def test_a_kill_in_any_exchange_costs_no_bit(agent):
    spec = job(
        workers=3, entrypoint=f"{BY_RANK}Apart", steps=16, hyperparameters={"batch_size": 16}
    )
    kills = [Kill(number % 3, step=2 * number, exchange=number) for number in range(1, 7)]
    assert play(agent, spec, *kills).digest == undisturbed(agent, spec).digest


@pytest.mark.slow
@pytest.mark.parametrize(
    "distributed",
    [
        {"strategy": "fsdp"},
        {"strategy": "zero"},
        {"strategy": "local_sgd", "sync_every_n_steps": 2},
    ],
    ids=lambda one: one["strategy"],
)
def test_other_strategies_carry_what_the_ranks_agree_on(agent, distributed):
    spec = job(workers=2, entrypoint=AGREED, distributed=distributed)
    played = play(agent, spec, Kill(ALL, step=8), Kill(1, step=9))
    assert played.digest == undisturbed(agent, spec).digest


@pytest.mark.slow
def test_a_ranks_own_tensors_come_back_on_its_gpu(agent, gpu_agent):
    spec = job(workers=2, entrypoint=BY_RANK, resources={"gpus_per_worker": 1})
    played = play(gpu_agent, spec, Kill(1, step=3))
    assert played.digest == undisturbed(agent, job(workers=2, entrypoint=BY_RANK)).digest
