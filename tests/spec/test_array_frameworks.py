from __future__ import annotations

from typing import Any

import pytest

from distroml.errors import InvalidSpec
from distroml.spec import convert_spec


@pytest.mark.parametrize("framework", ["jax", "tensorflow"])
@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"entrypoint": None}, "entrypoint"),
        ({"entrypoint": None, "script": "python train.py"}, "framework"),
        ({"distributed": {"strategy": "zero"}}, "distributed.strategy"),
        ({"distributed": {"backend": "nccl"}}, "distributed.backend"),
        ({"resources": {"gpus_per_worker": 1}}, "resources.gpus_per_worker"),
        ({"resources": {"deterministic_kernels": False}}, "resources.deterministic_kernels"),
        ({"precision": "bf16"}, "precision"),
    ],
)
def test_what_would_have_no_effect_is_refused(
    framework: str, fields: dict[str, Any], field: str
) -> None:
    job = {"framework": framework, "entrypoint": "train:Adapter"}
    convert_spec(job)
    with pytest.raises(InvalidSpec) as refused:
        convert_spec(job | fields)
    assert refused.value.field == field
