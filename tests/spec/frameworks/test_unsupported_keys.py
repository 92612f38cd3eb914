"""A key of another fine-tuning tool is refused with our name for it, or with the guide to running that tool."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from distroml.common.text.suggestions import field_paths
from distroml.errors import InvalidSpec
from distroml.spec import JobSpec, convert_spec, parse_spec
from distroml.spec.frameworks.fine_tunes.unsupported import GUIDE, OUR_NAMES

SECTIONS = ["", "huggingface.", "huggingface.args.", "hyperparameters."]


def fine_tune_with(path: str, value: object) -> dict[str, Any]:
    document = section = {"framework": "huggingface", "dataset": "d", "huggingface": {"model": "m"}}
    *parents, name = path.split(".")
    for parent in parents:
        section = section.setdefault(parent, {})
    section[name] = value
    return document


def refusal(document: dict[str, Any]) -> InvalidSpec:
    with pytest.raises(InvalidSpec) as of_yaml:
        convert_spec(document)
    with pytest.raises(InvalidSpec) as of_json:
        parse_spec(json.dumps(document).encode())
    assert of_yaml.value.detail == of_json.value.detail
    return of_json.value


@pytest.mark.parametrize(
    ("key", "value", "words"),
    [
        ("rl", "grpo", GUIDE),
        ("stage", "rm", GUIDE),
        ("task", "DPO", GUIDE),
        ("task", "image-text-to-text", GUIDE),
        ("beta", 0.1, GUIDE),
        ("dpo_label_smoothing", 0.1, GUIDE),
        ("reward_funcs", ["a"], GUIDE),
        ("image_max_pixels", 9, GUIDE),
        ("stage", "sft", "causal_lm"),
        ("cutoff_len", 9, "huggingface.args.max_length"),
        ("lora_r", 9, "huggingface.lora.r"),
        ("lora_alpha", 9, "huggingface.lora.lora_alpha"),
        ("load_in_4bit", True, "huggingface.quantization_config.load_in_4bit"),
        ("sample_packing", True, "dataset prepare"),
    ],
)
def test_a_key_is_recognized_in_any_section(key: str, value: object, words: str) -> None:
    for section in SECTIONS:
        error = refusal(fine_tune_with(section + key, value))
        assert error.field == section + key
        assert words in error.detail


def test_another_tools_whole_file_is_first_refused_for_what_no_renaming_mends() -> None:
    assert refusal({"base_model": "m", "sequence_len": 9, "rl": "dpo"}).field == "rl"
    assert "huggingface.model" in refusal({"model_name_or_path": "m", "stage": "sft"}).detail


def test_our_own_fields_and_other_jobs_get_no_such_advice() -> None:
    document = fine_tune_with("hyperparameters.optimizer", "sgd") | {"image": "a", "sed": 1}
    assert refusal(document).field == "sed"
    assert GUIDE not in refusal({"hyperparameters": {"beta": 0.9}}).detail


def test_what_the_advice_names_exists() -> None:
    assert set(OUR_NAMES.values()) <= set(field_paths(JobSpec))
    assert (Path(__file__).parents[3] / GUIDE).is_file()
