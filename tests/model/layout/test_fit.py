"""The memory estimate at the sizes of Llama 2, and against the formulas that ``python -m bench memory`` measures."""

from __future__ import annotations

import dataclasses
from dataclasses import replace
from typing import Any

import pytest
import yaml

from bench.memory.formulas import ONE_COPY, SIDES, WORKERS, Side
from distroml.model.layout.fit import ADVISED_SHARE, Estimate, Kind, Memory
from distroml.model.layout.footprint import Load, ModelSize, least_bytes
from distroml.model.layout.placement import layout_of
from distroml.runtime.coordinator.lifecycle.failure_cause import MAX_ERROR_BYTES
from distroml.spec import convert_spec
from distroml.spec.strategies import STRATEGIES

GIB = 2**30


def with_adam(parameters: int, layer: int) -> ModelSize:
    size = 4 * parameters
    return ModelSize(
        weight_bytes=size, trained_bytes=size, layer_bytes=4 * layer, optimizer_slots=2
    )


LLAMA_7B = with_adam(6_738_415_616, layer=202_383_360)
LLAMA_70B = with_adam(68_976_648_192, layer=855_654_400)
FINE_TUNE = {"framework": "huggingface", "dataset": "chats", "huggingface": {"model": "a/b"}}


def estimate(
    model: ModelSize,
    workers: int,
    distributed: dict[str, Any],
    kind: Kind = Kind.GPU,
    **fields: Any,
) -> Estimate:
    """For 80 GiB, on hosts with eight workers each."""
    resources = {"workers": workers, "gpus_per_worker": int(kind is Kind.GPU)}
    fields = fields or {"hyperparameters": {"batch_size": 1024}}
    spec = convert_spec({"resources": resources, "distributed": distributed, **fields})
    layout = layout_of(spec, [str(rank // 8) for rank in range(workers)])
    load = Load(1, len(layout.held_by(0)), shares_host=workers <= 8)
    sharing = min(workers, 8) if kind is Kind.NODE else 1
    return Estimate(model, spec, Memory(kind, 80 * GIB, (load,) * sharing))


@pytest.mark.parametrize("side", [*SIDES.values(), ONE_COPY], ids=[*SIDES, "one copy"])
def test_estimate_matches_the_measured_formulas(side: Side) -> None:
    formula = side.models * LLAMA_7B.weight_bytes + side.layers * LLAMA_7B.layer_bytes
    found = estimate(LLAMA_7B, WORKERS, side.distributed, Kind.LIMIT)
    assert found.terms.total() == pytest.approx(formula, rel=0.05)


@pytest.mark.parametrize(
    ("model", "workers", "accumulate", "counted_gb"),
    [(LLAMA_7B, 16, 2, 35.6), (LLAMA_70B, 64, 1, 33.8)],
)
def test_estimate_matches_the_peaks_in_the_fsdp_guide(
    model: ModelSize, workers: int, accumulate: int, counted_gb: float
) -> None:
    fields = {"precision": "bf16", "hyperparameters": {"batch_size": 128, "accumulate": accumulate}}
    found = estimate(model, workers, {"strategy": "fsdp", "copies": 1}, **fields)
    assert found.terms.total() / 1e9 == pytest.approx(counted_gb, rel=0.05)


@pytest.mark.parametrize("strategy", ["fsdp", "hsdp"])
@pytest.mark.parametrize(
    ("fields", "added"),
    [
        ({"precision": "bf16"}, 0.5),
        ({"precision": "fp16"}, 0.5),
        ({"precision": "bf16", "param_dtype": "bf16"}, 0),
        ({"precision": "fp32"}, 0),
    ],
)
def test_half_precision_copies_that_fsdp_keeps_are_estimated_but_refuse_no_job(
    strategy: str, fields: dict[str, Any], added: float
) -> None:
    size = LLAMA_70B.weight_bytes
    kept = dataclasses.replace(LLAMA_70B, untracked_bytes=size)
    fields = {**fields, "hyperparameters": {"batch_size": 1024}}
    freed, found = (
        estimate(model, 128, {"strategy": strategy}, **fields) for model in (LLAMA_70B, kept)
    )
    assert found.terms.total() - freed.terms.total() == pytest.approx(added * size)
    assert not found.cannot_fit(kept)


def test_a_refusal_has_the_sum_and_settings_that_would_fit() -> None:
    found = estimate(LLAMA_7B, 8, {}, **FINE_TUNE)
    assert found.cannot_fit(LLAMA_7B)
    assert found.describe() == (
        "With data_parallel on 8 workers, a worker needs about 100.4 GiB before activations (25.1 GiB weights + 25.1 GiB "
        "gradients + 50.2 GiB optimizer state), and its GPU has 80.0 GiB. This would fit: distributed: {strategy: zero} "
        "(47.5 GiB); or huggingface.lora: {r: 8} (25.5 GiB)."
    )


@pytest.mark.parametrize(
    ("model", "workers", "strategy", "cannot_fit"),
    [
        (LLAMA_7B, 16, "zero", False),
        (LLAMA_7B, 2, "fsdp", True),
        (LLAMA_7B, 4, "fsdp", False),
        (LLAMA_70B, 512, "zero", True),
        (LLAMA_70B, 16, "fsdp", True),
        (LLAMA_70B, 64, "fsdp", False),
        (LLAMA_70B, 8, "tensor", True),
    ],
)
def test_estimate_decides_whether_a_model_fits(
    model: ModelSize, workers: int, strategy: str, cannot_fit: bool
) -> None:
    found = estimate(model, workers, {"strategy": strategy})
    assert found.cannot_fit(model) == cannot_fit == (found.share > 1)


@pytest.mark.parametrize("accumulate", [1, 4])
@pytest.mark.parametrize(("model", "workers"), [(LLAMA_7B, 1), (LLAMA_7B, 2), (LLAMA_70B, 32)])
def test_advice_can_be_pasted_and_then_fits(
    model: ModelSize, workers: int, accumulate: int
) -> None:
    knobs = {"batch_size": 1024, "accumulate": accumulate}
    alternatives = estimate(model, workers, {}, hyperparameters=knobs).alternatives()
    assert alternatives
    for text, promised in alternatives.items():
        fields = yaml.safe_load(text.replace(" with ", "\n"))
        count = fields.get("resources.workers", workers)
        followed = estimate(model, count, fields["distributed"], hyperparameters=knobs)
        assert followed.share == promised.share <= ADVISED_SHARE


def test_advice_to_give_up_the_copy_comes_with_advice_that_keeps_it() -> None:
    found = estimate(LLAMA_70B, 32, {"strategy": "fsdp"}, **FINE_TUNE)
    assert list(found.alternatives()) == [
        "distributed: {strategy: fsdp, copies: 1}",
        "resources.workers: 64 with distributed: {strategy: fsdp}",
        "huggingface.lora: {r: 8}",
    ]
    assert len(found.describe()) < MAX_ERROR_BYTES / 2


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_the_lower_bound_is_below_the_estimate(strategy: str) -> None:
    mesh = {"mesh": {"shard": 4, "tensor": 4}} if strategy == "hybrid" else {}
    for model in (LLAMA_70B, replace(LLAMA_7B, trained_bytes=2**20)):
        found = estimate(model, 16, {"strategy": strategy, **mesh})
        assert least_bytes(model, found.spec, *found.memory.loads) <= found.terms.total()


def test_only_what_is_certain_counts_toward_a_refusal() -> None:
    found = estimate(LLAMA_7B, 8, {})
    assert found.share > 1
    assert not found.cannot_fit(replace(LLAMA_7B, trained_bytes=0))


def test_the_workers_of_a_node_share_its_memory_and_its_swap() -> None:
    found = estimate(LLAMA_7B, 8, {"strategy": "fsdp"}, Kind.NODE)
    assert found.cannot_fit(LLAMA_7B)
    assert "resources.workers: 32 at 8 per node" in found.describe()
    swapping = replace(found, memory=replace(found.memory, swap_bytes=200 * GIB))
    assert not swapping.cannot_fit(LLAMA_7B)


def test_the_host_of_a_job_on_gpus_never_refuses_it() -> None:
    on_gpu = estimate(LLAMA_70B, 8, {"strategy": "fsdp"})
    found = replace(on_gpu, memory=replace(on_gpu.memory, kind=Kind.LIMIT))
    assert found.share > 1
    assert not found.cannot_fit(LLAMA_70B)
    assert "(96.4 GiB checkpoints being written)" in found.describe()
