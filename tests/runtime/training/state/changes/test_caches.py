"""The attributes of a cache stay consistent with each other, after a rollback and on a new rank."""

import pytest

from tests.runtime.training.state.changes import caches
from tests.runtime.training.strategies.harness import Kill, job, play, undisturbed

LAYERS = [
    "LengthAndTable",
    "TwoTables",
    "TwoDicts",
    "LengthAndBuffer",
    "LargeTable",
    "FlagAndTable",
    "FlagAndHook",
]
pytestmark = pytest.mark.integration("LengthAndBuffer")


def spec_of(layer, accumulate=1, **fields):
    return job(
        workers=2,
        steps=5,
        entrypoint=f"{caches.__name__}:Lengthening",
        hyperparameters={"batch_size": 16, "accumulate": accumulate},
        model_options={"layer": layer},
        **fields,
    )


@pytest.mark.parametrize("layer", LAYERS)
def test_a_kill_while_a_cache_changes_keeps_the_result(agent, layer):
    played = play(agent, spec_of(layer), Kill(1, step=0), Kill(1, step=3))
    assert played.digest == undisturbed(agent, spec_of(layer)).digest
    assert not any(played.steps_lost)


@pytest.mark.parametrize("layer", LAYERS)
def test_audits_of_micro_batches_keep_the_result(agent, layer):
    played = play(agent, spec_of(layer, accumulate=2, health={"audit_every_n_steps": 1}))
    assert played.digest == undisturbed(agent, spec_of(layer, accumulate=2)).digest
    assert not played.ranks[0].anomalies
