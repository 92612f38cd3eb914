"""The arguments for chat templates and Alpaca rows."""

from __future__ import annotations

from typing import Any

import pytest

from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.spec import JobSpec, convert_spec


def spec_with(**args: Any) -> JobSpec:
    section = {"model": "team/model", "args": args}
    return convert_spec({"framework": "huggingface", "dataset": "data", "huggingface": section})


@pytest.mark.parametrize(
    "args",
    [
        {"chat_template": "chatml", "chat_template_path": "/a.jinja"},
        {"chat_template": "{{ messages }}"},
        {"chat_template_path": "chatml"},
        {"chat_template_path": "templates/a.jinja"},
        {"dataset_format": "dolly"},
        {"dataset_format": "alpaca", "dataset_text_field": "text"},
    ],
)
def test_an_argument_that_could_not_act_is_refused(args: dict[str, Any]) -> None:
    with pytest.raises(InvalidSpec) as refused:
        spec_with(**args)
    assert refused.value.field == f"huggingface.args.{next(iter(args))}"


def test_a_template_from_the_hub_waits_for_the_end_of_an_upgrade() -> None:
    assert levels.beyond(16, spec_with(chat_template_path="/a.jinja")) is None
    assert (
        levels.beyond(16, spec_with(chat_template_path="team/chat@v2"))
        == "huggingface.args.chat_template_path"
    )
