"""What a specification may say of GPUs."""

import pytest

from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.spec import convert_spec

SCRIPT = {"script": "python train.py"}
NAMED = {"env": {"CUDA_VISIBLE_DEVICES": "0,1"}}


@pytest.mark.parametrize(
    ("resources", "others", "field"),
    [
        ({"gpu_model": "A100"}, {}, "gpu_model"),
        ({"gpu_model": " - ", "gpus_per_worker": 1}, {}, "gpu_model"),
        ({"gpu_model": "A100", "gpus_per_worker": 1}, NAMED, "gpu_model"),
        ({"gpus_per_worker": 1}, SCRIPT | NAMED, "gpus_per_worker"),
        ({"deterministic_kernels": False}, {}, "deterministic_kernels"),
        ({"deterministic_kernels": False, "gpus_per_worker": 1}, SCRIPT, "deterministic_kernels"),
    ],
)
def test_what_would_have_no_effect_is_refused(resources, others, field):
    with pytest.raises(InvalidSpec) as refusal:
        convert_spec({"resources": resources, **others})
    assert refusal.value.field == f"resources.{field}"


def test_only_scripts_need_level_11_for_a_gpu():
    asks = {"resources": {"gpus_per_worker": 1}}
    assert levels.beyond(10, convert_spec(asks | NAMED)) is None
    assert levels.beyond(10, convert_spec(asks | SCRIPT)) == "resources.gpus_per_worker"
    assert levels.beyond(11, convert_spec(asks | SCRIPT)) is None
