"""Strategy, mesh and compression: what is implied, what is refused, and from which level on."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.spec import JobSpec, MeshShape, parse_spec
from distroml.spec.strategies import mesh_shape


def parsed(**fields: Any) -> JobSpec:
    return parse_spec(msgspec.json.encode({"resources": {"workers": 4}} | fields))


@pytest.mark.parametrize(
    ("given", "field", "said"),
    [
        ({"copies": 3}, "copies", "no effect with 'data_parallel'"),
        ({"strategy": "local_sgd", "outer_lr": 1}, "outer_lr", "use: diloco"),
        ({"strategy": "zero", "mesh": {"shard": 4}}, "mesh", "no effect"),
        ({"strategy": "hybrid"}, "mesh", "needs distributed.mesh"),
        ({"strategy": "hybrid", "mesh": {"shard": 3}}, "mesh", "(3) must equal"),
        ({"strategy": "fsdp", "mesh": {"replica": 2, "shard": 2}}, "mesh.replica", "use 'hsdp'"),
        ({"strategy": "pipeline", "schedule": "fast"}, "schedule", "gpipe"),
        ({"strategy": "hybrid", "mesh": {"shard": 4}, "schedule": "gpipe"}, "schedule", "is 1"),
        ({"strategy": "parameter_server", "servers": 5}, "servers", "must not exceed"),
    ],
)
def test_what_a_strategy_cannot_heed_is_refused(given: object, field: str, said: str) -> None:
    with pytest.raises(InvalidSpec) as refused:
        parsed(distributed=given)
    assert refused.value.field == f"distributed.{field}"
    assert said in refused.value.detail


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"mesh": {"shard": 4}}, "distributed.mesh was meant"),
        ({"distributed": {"compression": "bf16"}}, "perhaps compression was meant"),
        ({"distributed": {"stage": 2}}, "distributed.zero_stage was meant"),
        ({"distributed": {"stages": 2}}, "distributed.mesh.pipeline was meant"),
        ({"distributed": {"micro_batches": 2}}, "hyperparameters.accumulate was meant"),
        ({"distributed": {"mesh": {"tp": 4}}}, "are: replica, shard, pipeline, tensor"),
        ({"distributed": {"mesh": [2, 2]}}, "are: replica, shard, pipeline, tensor"),
        ({"distributed": "fsdp"}, "fields of distributed are: strategy, "),
        ({"distributed": {"strategy": "DiLoCo"}}, "diloco was meant"),
        ({"distributed": {"strategy": "local SGD"}}, "local_sgd was meant"),
        ({"distributed": {"strategy": "ZeRO-3"}}, "fsdp was meant"),
        ({"distributed": {"strategy": "zero", "zero_stage": 3}}, "is the strategy 'fsdp'"),
        ({"compression": "zip"}, "compression.method must be one of"),
        ({"compression": {"method": "topk", "rank": 2}}, "use: powersgd"),
        ({"compression": "topk", "distributed": {"strategy": "fsdp"}}, "does not work with"),
        ({"script": "python a.py", "distributed": {"strategy": "fsdp"}}, "is for adapters"),
        ({"resources": {"workers": 3}, "distributed": {"strategy": "hsdp"}}, "needs distributed"),
    ],
)
def test_an_error_says_what_to_do(given: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidSpec, match=said):
        parsed(**given)


@pytest.mark.parametrize(
    ("given", "codec"),
    [
        ("topk", "topk"),
        ({"method": "fp16"}, "fp16"),
        ({"enabled": True}, "bf16"),
        ({"enabled": False, "method": "topk", "ratio": 0.1}, None),
        ("none", None),
    ],
)
def test_naming_a_method_turns_compression_on(given: object, codec: str | None) -> None:
    spec = parsed(compression=given)
    assert spec.compression.codec == codec
    assert parse_spec(msgspec.json.encode(spec)) == spec


@pytest.mark.parametrize(
    ("strategy", "shape"),
    [
        ("fsdp", MeshShape(shard=4)),
        ("hsdp", MeshShape(replica=2, shard=2)),
        ("pipeline_parallel", MeshShape(pipeline=4)),
        ("tensor", MeshShape(tensor=4)),
    ],
)
def test_a_strategy_implies_a_mesh(strategy: str, shape: MeshShape) -> None:
    spec = parsed(distributed={"strategy": strategy}, model_options={"layers": 4})
    assert mesh_shape(spec) == shape


@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"distributed": {"strategy": "zero"}}, "distributed.strategy"),
        ({"compression": {"enabled": True}}, "compression.enabled"),
        ({"distributed": {"backend": "nccl"}}, None),
    ],
)
def test_a_value_that_older_nodes_would_ignore_waits_for_its_level(
    given: dict[str, Any], field: str | None
) -> None:
    assert levels.beyond(5, parsed(**given)) == field
    assert levels.beyond(6, parsed(**given)) is None
