"""The strategies on the stand-in for GPUs: the bits of the CPU, with few waits of the host, whenever a rank is lost."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from distroml.spec import JobSpec
from tests.runtime.training.strategies import gpu_adapters, test_fsdp, test_pipeline
from tests.runtime.training.strategies.harness import Kill, RankFailed, job, play, undisturbed
from tests.runtime.worker.agent_stub import AgentStub
from tests.standin import Host
from tests.standin.counting import counted
from tests.standin.running import run_on

pytestmark = pytest.mark.slow

MAX_WAITS = 4
UNSAVED: dict[str, Any] = {"steps": 5, "checkpointing": {"enabled": False}}
TWO_BY_TWO = {"mesh": {"replica": 2, "shard": 2}}


def on_gpus(strategy: str, workers: int = 2, **fields: Any) -> JobSpec:
    return job(strategy, workers, resources={"gpus_per_worker": 1}, **fields)


def own(name: str, **fields: Any) -> dict[str, Any]:
    return {"entrypoint": f"{gpu_adapters.__name__}:{name}", **fields}


@pytest.mark.integration("fsdp")
@pytest.mark.parametrize(
    ("strategy", "fields"),
    [
        pytest.param("fsdp", test_fsdp.GPT, id="fsdp"),
        pytest.param("zero", test_fsdp.GPT, id="zero"),
        pytest.param("pipeline", test_pipeline.GPT, id="pipeline"),
        pytest.param("tensor", {}, id="tensor"),
        pytest.param("parameter_server", {}, id="parameter_server"),
    ],
)
def test_the_host_seldom_waits(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str, fields: dict[str, Any]
) -> None:
    counts = counted(gpu_agent, on_gpus(strategy, **fields | UNSAVED))
    assert counts.most_waits <= MAX_WAITS, counts.callers
    assert counts.digest == play(agent, job(strategy, 2, **fields | UNSAVED)).digest


def test_loss_scaling_and_parts_stay_within_the_waits(gpu_agent: AgentStub) -> None:
    """The stand-in casts other operators than the CPU does, so data parallel on it is the reference."""
    fields = {"precision": "fp16", "hyperparameters": {"accumulate": 3}, **UNSAVED}
    counts = counted(gpu_agent, on_gpus("fsdp", **fields))
    assert counts.most_waits <= MAX_WAITS, counts.callers
    assert counts.digest == play(gpu_agent, on_gpus("data_parallel", **fields)).digest


def test_prefetching_keeps_few_units_on_the_gpu(gpu_agent: AgentStub) -> None:
    plain = {"optimizer": "sgd", "momentum": 0.0}
    fields = own("Wide", distributed={"copies": 1}, hyperparameters=plain, **UNSAVED)
    counts = counted(gpu_agent, on_gpus("fsdp", **fields))
    assert counts.most_waits <= MAX_WAITS, counts.callers
    unit_bytes = 4 * gpu_adapters.Wide.hidden**2
    # Half of the weights and half of their gradients; two units, their gradients, scratch memory and activations.
    assert counts.peak_bytes / unit_bytes < gpu_adapters.Wide.layers + 8


def traced(agent: AgentStub, directory: Path, strategy: str, **fields: Any) -> dict[str, Any]:
    file = directory / "trace.json"
    fields = own("Traced", model_options={"trace": str(file)}, steps=3, **fields)
    play(agent, on_gpus(strategy, **fields))
    return json.loads(file.read_text())


def test_gathers_and_sums_are_in_flight_while_units_compute(
    gpu_agent: AgentStub, tmp_path: Path
) -> None:
    trace = traced(gpu_agent, tmp_path, "fsdp")
    sums = ["sum", "sum"]  # of the unit before: to the owners, and on to their buddies
    assert trace["in_flight"] == {
        "forward 1": ["gather 2"],
        "forward 2": ["gather 3"],
        "forward 3": ["gather 4"],
        "forward 4": [],  # it stays for backward
        "backward 4": ["gather 3"],
        "backward 3": [*sums, "gather 2"],
        "backward 2": [*sums, "gather 1"],
        "backward 1": sums,
    }
    assert set(trace["computing"]).isdisjoint(trace["exchanging"])


def test_zero_adds_up_during_backward(gpu_agent: AgentStub, tmp_path: Path) -> None:
    assert traced(gpu_agent, tmp_path, "zero")["in_flight"]["backward 1"] == ["sum"] * 3


@pytest.mark.parametrize(
    ("strategy", "fields"),
    [("parameter_server", {}), ("diloco", {"distributed": {"sync_every_n_steps": 1}})],
)
def test_workers_that_step_by_themselves_exchange_between_their_gpus(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str, fields: dict[str, Any]
) -> None:
    fields = fields | {"steps": 6}
    played = play(gpu_agent, on_gpus(strategy, **fields), Kill(1, step=3, exchange=3))
    assert played.outcome.metrics == play(agent, job(strategy, 2, **fields)).outcome.metrics


def test_a_parameter_server_has_a_stream_of_its_own(gpu_agent: AgentStub, tmp_path: Path) -> None:
    trace = traced(gpu_agent, tmp_path, "parameter_server")
    assert trace["exchanging"][-1] not in trace["computing"]


@pytest.mark.parametrize(
    ("strategy", "places"),
    [("fsdp", range(1, 17)), ("zero", range(1, 11)), ("pipeline", range(2, 60, 7))],
    ids=["fsdp", "zero", "pipeline"],
)
def test_no_update_is_made_of_an_aborted_exchange(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str, places: range
) -> None:
    """None of three ranks holds all pieces. Each is killed in turn, and recovers from its buddies' copies."""
    kills = [Kill(n % 3, step=1 + 2 * n, exchange=at) for n, at in enumerate(places)]
    fields = own("Wary", steps=2 * len(kills) + 4, hyperparameters={"clip_norm": 0.1})
    played = play(gpu_agent, on_gpus(strategy, 3, **fields), *kills)
    assert played.digest == undisturbed(agent, job(workers=3, **fields)).digest
    assert not any(played.steps_lost)


@pytest.mark.parametrize(("strategy", "distributed"), [("fsdp", {}), ("hsdp", TWO_BY_TWO)])
def test_what_is_relayed_between_nodes_keeps_its_bits(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str, distributed: dict[str, Any]
) -> None:
    fields = test_fsdp.own("OnMeta", steps=6)
    spec = on_gpus(strategy, 4, distributed=distributed, **fields)
    played = play(gpu_agent, spec, Kill(2, step=3, exchange=9, replace=False), nodes="aabb")
    assert played.digest == undisturbed(agent, job(**fields)).digest


@pytest.mark.parametrize("strategy", ["fsdp", "zero"])
def test_an_aborted_all_gather_spoils_no_piece(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str
) -> None:
    kills = [Kill(n % 3, step=1 + 3 * n, exchange=at) for n, at in enumerate((3, 5, 8, 10))]
    fields = own("Even", steps=14)
    played = play(gpu_agent, on_gpus(strategy, 3, **fields), *kills, owners=(1, 2, 0))
    assert played.digest == undisturbed(agent, job(workers=3, **fields)).digest
    assert not any(played.steps_lost)


@pytest.mark.parametrize("strategy", ["fsdp", "hsdp", "zero"])
def test_fast_sums_survive_a_lost_rank(
    agent: AgentStub, gpu_agent: AgentStub, strategy: str
) -> None:
    knobs = {"optimizer": "sgd", "lr": 0.5, "accumulate": 2, "clip_norm": 0.3}
    fields = own("Even", steps=5, hyperparameters=knobs)
    spec = on_gpus(strategy, 4, distributed={"reduction": "fast"}, **fields)
    played = play(gpu_agent, spec, Kill(2, step=3, exchange=4, replace=False), nodes="aabb")
    exact = undisturbed(agent, job(**fields)).outcome.metrics["eval_loss"]
    assert played.outcome.metrics["eval_loss"] == pytest.approx(exact, rel=1e-5)
    assert played.steps_lost == [0]


@pytest.mark.parametrize("param_dtype", [None, "bf16"])
def test_half_precision_weights_come_and_go_with_their_unit(
    gpu_agent: AgentStub, param_dtype: str | None
) -> None:
    fields = own("Wide", precision="bf16", hyperparameters={"optimizer": "sgd"}, **UNSAVED)
    spec = on_gpus("fsdp", param_dtype=param_dtype, distributed={"copies": 1}, **fields)
    counts = counted(gpu_agent, spec)
    assert counts.peak_bytes / (4 * gpu_adapters.Wide.hidden**2) < gpu_adapters.Wide.layers + 8
    assert counts.digest == undisturbed(gpu_agent, on_gpus("data_parallel", **fields)).digest


def test_a_step_sends_no_more_between_nodes_than_rings_would(gpu_agent: AgentStub) -> None:
    nodes, fields = "aabb", own("Wide", distributed={"copies": 1}, **UNSAVED | {"steps": 4})
    sent_to = counted(gpu_agent, on_gpus("fsdp", 4, **fields), nodes=nodes).sent_to
    crossing_bytes = sum(
        size_bytes
        for node, row in zip(nodes, sent_to, strict=True)
        for other, size_bytes in zip(nodes, row, strict=True)
        if other != node
    )
    wide = gpu_adapters.Wide()
    model_bytes = sum(weight.nbytes for weight in wide.build_model(job()).parameters())
    # A bias is not split, so in an all-gather the rows of three pieces have padding in its place.
    gathered_bytes = model_bytes + 3 * 4 * wide.layers * wide.hidden
    # Two gathers and a sum, for each of which three quarters of the model leave each of the two nodes.
    assert crossing_bytes <= 2 * 0.75 * (2 * gathered_bytes + model_bytes)


@pytest.mark.parametrize("name", ["Tangled", "Adversarial"])
def test_a_wrong_guess_of_the_next_unit_changes_nothing(
    agent: AgentStub, gpu_agent: AgentStub, name: str
) -> None:
    fields = test_fsdp.own(name, steps=6)
    played = play(gpu_agent, on_gpus("fsdp", **fields))
    assert played.digest == play(agent, job(workers=2, **fields)).digest


def test_a_changed_parameter_is_still_refused(gpu_agent: AgentStub) -> None:
    with pytest.raises(RankFailed, match=r"'0\.weight' was changed by something other"):
        play(gpu_agent, on_gpus("fsdp", **test_fsdp.own("Clamps", steps=2)))


@pytest.mark.parametrize("schedule", ["gpipe", "zero_bubble"])
def test_stages_meet_in_one_order_under_each_schedule(
    agent: AgentStub, gpu_agent: AgentStub, schedule: str
) -> None:
    spec = on_gpus("pipeline", 3, distributed={"schedule": schedule}, **test_pipeline.GPT)
    played = play(gpu_agent, spec, Kill(1, step=2, replace=False))
    assert played.digest == undisturbed(agent, job(workers=3, **test_pipeline.GPT)).digest


def test_running_statistics_and_empty_shards_pass_through_stages(gpu_agent: AgentStub) -> None:
    fields: dict[str, Any] = {
        "model": "cnn",
        "model_options": {"channels": 2, "dropout": 0.1},
        "dataset_options": {"samples": 66, "features": 16, "classes": 4},
        "hyperparameters": {"accumulate": 2},
        "steps": 4,
    }
    played = play(gpu_agent, on_gpus("pipeline", 3, **fields))
    assert played.digest == play(gpu_agent, on_gpus("data_parallel", 3, **fields)).digest


def test_an_error_that_garbage_causes_fails_no_survivor(gpu_agent: AgentStub) -> None:
    """Each rank dies as it launches the gather of the last unit, which no exchange between hosts follows before the loss."""
    kills = [Kill(rank, step=1 + 2 * rank, exchange=2) for rank in range(3)]
    played = play(gpu_agent, on_gpus("fsdp", 3, **own("Wary", steps=8)), *kills)
    assert not any(played.steps_lost)


def test_an_aborted_message_between_stages_leaves_no_wrong_index(tmp_path: Path) -> None:
    assert "all hold" in run_on(Host(tmp_path, 1), "tests.runtime.training.strategies.on_one_gpu")
