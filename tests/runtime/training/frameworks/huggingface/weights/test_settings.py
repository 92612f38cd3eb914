"""The digest by which a job knows its own tokenizer and configuration in a stored state."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from distroml.runtime.training.frameworks.huggingface.weights.settings import settings_sha256
from distroml.spec.frameworks.huggingface_section import HuggingFace


def digest(**fields: Any) -> str:
    return settings_sha256(msgspec.convert({"model": "team/tiny"} | fields, HuggingFace))


def test_specifications_of_d87c5ace_have_the_digests_that_it_stored() -> None:
    assert digest() == "b7f87418067c7927b818af3405c1bf875b9fd0ce626cf87189ed24c2fc4d813c"
    classifier = digest(
        model="/é",
        task="classification",
        labels=["a", "b"],
        config={"z": 1e-7, "a": 2},
        lora={"lora_alpha": 16, "target_modules": ["q"]},
        args={"pad_token": "<p>", "learning_rate": 0.1},
    )
    assert classifier == "660b495d1a869393ed3cce7caa0583cc4ac3e8928fff7247d03bf3d77b46bac0"


@pytest.mark.parametrize(
    ("fields", "changes_files"),
    [
        ({"lora": {"layers_to_transform": 0}}, True),
        ({"lora": {"rank_pattern": {"q_proj": 2}}}, True),
        ({"quantization_config": {"load_in_4bit": True}}, True),
        ({"args": {"eos_token": "<end>"}}, True),
        ({"args": {"max_length": 7}}, False),
        ({"attn_implementation": "eager"}, False),
    ],
)
def test_only_fields_that_change_the_files_count(fields: Any, changes_files: bool) -> None:
    assert (digest(**{"lora": {}} | fields) != digest(lora={})) == changes_files
