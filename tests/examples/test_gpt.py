"""The GPT of the examples learns the same under each of its specifications."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import yaml

from distroml.spec import convert_spec
from tests.runtime.training.strategies.harness import Kill, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.mark.integration("fsdp")
@pytest.mark.parametrize("strategy", ["zero", "fsdp", "pipeline", "hybrid"])
def test_sharded_gpt_survives_a_lost_rank_and_matches_the_unsharded_run(
    agent: AgentStub, strategy: str
) -> None:
    document = yaml.safe_load((EXAMPLES / f"gpt_{strategy}.yaml").read_text())
    document |= {"name": "gpt", "steps": 4, "model_options": {"layers": 2, "width": 16}}
    whole = undisturbed(agent, convert_spec(document | {"distributed": {}}))

    played = play(agent, convert_spec(document), Kill(1, step=2))

    assert played.steps_lost == [0]
    loss = played.outcome.metrics["eval_loss"]
    assert loss == pytest.approx(whole.outcome.metrics["eval_loss"], rel=1e-4)
    assert loss < math.log(256)
    assert played.digest == whole.digest or strategy == "hybrid"
