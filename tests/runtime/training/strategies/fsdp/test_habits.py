"""Sharding with overlap, small buckets, accumulation and bf16 trains unusual models as a single rank does."""

import pytest

from tests.runtime.training.strategies.fsdp import habit_adapters
from tests.runtime.training.strategies.harness import Kill, RankFailed, job, play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "habit", [kind.__name__ for kind in habit_adapters.Layers.__subclasses__()]
)
def test_a_habit_changes_nothing(agent, habit):
    fields = {
        "entrypoint": f"{habit_adapters.__name__}:{habit}",
        "workers": 2,
        "steps": 6,
        "precision": "bf16",
        "hyperparameters": {"accumulate": 2, "optimizer": "sgd", "lr": 0.5},
    }
    plain = play(agent, job(**fields), nodes="a")
    for strategy in ("zero", "fsdp"):
        assert play(agent, job(strategy, **fields), Kill(1, step=3)).digest == plain.digest
    for reduction in ("deterministic", "fast"):
        spec = job("fsdp", param_dtype="bf16", distributed={"reduction": reduction}, **fields)
        loss = play(agent, spec).outcome.metrics["loss"]
        assert loss == pytest.approx(plain.outcome.metrics["loss"], rel=2e-3)


def test_a_pipeline_takes_a_gradient_of_none_for_an_unused_weight(agent):
    fields = {"entrypoint": f"{habit_adapters.__name__}:GradientIsNone", "steps": 4}
    piped, plain = play(agent, job("pipeline", 2, **fields)), play(agent, job(workers=1, **fields))
    assert piped.outcome.metrics["loss"] == pytest.approx(plain.outcome.metrics["loss"], rel=1e-5)


def test_a_gradient_that_a_hook_has_cleared_is_not_taken_for_none(agent):
    with pytest.raises(RankFailed, match="used and cleared a gradient"):
        play(agent, job(workers=2, entrypoint=f"{habit_adapters.__name__}:ClearsGradient"))
