"""A trial gives each shard's bits on another node, and changes nothing."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distroml.runtime.training.health.trials import places_elsewhere
from tests.runtime.training.strategies.harness import job, play, undisturbed

TRYING = "tests.runtime.training.health.trying:Adapter"


@pytest.mark.integration
@given(
    st.lists(st.tuples(st.sampled_from("abcd"), st.booleans()), min_size=1, max_size=12),
    st.integers(0, 3),
)
def test_shards_swap_places_with_their_own_kind(shards, turn):
    nodes, kinds = zip(*shards, strict=True)
    places = places_elsewhere(nodes, kinds, turn)
    assert sorted(places) == list(range(len(shards)))
    assert [kinds[place] for place in places] == list(kinds)


@given(st.text("abcd", min_size=1, max_size=12))
def test_as_many_shards_as_possible_leave_their_node(nodes):
    places = places_elsewhere(nodes, [0] * len(nodes))
    staying = sum(nodes[place] == node for node, place in zip(nodes, places, strict=True))
    assert staying == max(0, 2 * max(map(nodes.count, nodes)) - len(nodes))


@pytest.mark.integration("data_parallel")
@pytest.mark.parametrize("strategy", ["data_parallel", "zero", "fsdp", "hsdp"])
def test_a_trial_in_each_step_changes_no_bit(agent, strategy):
    small = {
        "model_options": {"hidden": 16, "layers": 4},
        "dataset_options": {"samples": 256, "features": 8, "classes": 4},
        "hyperparameters": {"accumulate": 2},
    }
    played = play(agent, job(strategy, entrypoint=TRYING, **small), nodes="aabc")
    assert played.digest == undisturbed(agent, job(strategy, **small)).digest


@pytest.mark.slow
@pytest.mark.parametrize(("adapter", "copies"), [("OwnStep", True), ("Crowded", False)])
def test_a_trial_copies_the_state_only_where_the_gpu_has_room(gpu_agent, adapter, copies):
    small = {"steps": 3, "model": "mlp", "resources": {"gpus_per_worker": 1}}
    spec = job("data_parallel", 2, entrypoint=TRYING.replace("Adapter", adapter), **small)
    played = play(gpu_agent, spec, nodes="ab")
    assert ("copies its state" in gpu_agent.log(played.ranks[0])) is copies
    assert played.digest == undisturbed(gpu_agent, job("data_parallel", 2, **small)).digest
