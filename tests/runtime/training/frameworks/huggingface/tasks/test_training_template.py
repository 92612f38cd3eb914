"""Tokens and masks against those of SFTTrainer, for the templates that the installed TRL ships."""

from __future__ import annotations

import copy
import datetime
import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import accelerate
import datasets
import jinja2
import pytest
import transformers
import trl
from trl import chat_template_utils

from distroml.client.code.chat_settings import chat_settings
from distroml.errors import InvalidDataset
from distroml.runtime.datasets.tasks.packing import Unfit
from distroml.runtime.training.frameworks.huggingface.tasks import chats
from distroml.runtime.training.frameworks.huggingface.tasks.training_template import (
    find_training_template,
)
from distroml.runtime.training.state import arithmetic_flags
from distroml.spec.frameworks import chat_templates
from distroml.spec.frameworks.chat_templates import template_named, trl_files
from distroml.spec.frameworks.huggingface_section import Arguments, HuggingFace
from tests.runtime.datasets.tasks.chat_models import said, write_lines, write_model
from tests.runtime.datasets.tasks.preparations import Preparer
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.adapters import adapter_for, shown

pytestmark = pytest.mark.frameworks

_PARAMETERS = {
    "type": "object",
    "properties": {"n": {"type": "integer", "description": "<&>"}},
    "required": ["n"],
}
TOOLS = [
    {
        "type": "function",
        "function": {"name": "twice", "description": "Doubles", "parameters": _PARAMETERS},
    }
]
_CALL = {
    "id": "abcdefghi",
    "type": "function",
    "function": {"name": "twice", "arguments": {"n": 2}},
}
TURNS = said("größe?", "1 😀", "sure?", " yes\n")
REASONED = [
    message | {"reasoning_content": "hmm", "thinking": "hmm"} if at % 2 else message
    for at, message in enumerate(TURNS)
]
CALLED = [
    TURNS[0],
    {"role": "assistant", "content": "", "tool_calls": [_CALL]},
    {"role": "tool", "name": "twice", "tool_call_id": _CALL["id"], "content": "4"},
    *TURNS[1:],
]
SAMPLES: dict[str, dict[str, Any]] = {
    "one turn": {"messages": TURNS[:2]},
    "two turns": {"messages": TURNS},
    "unanswered": {"messages": TURNS[:3]},
    "system": {"messages": [{"role": "system", "content": "be brief"}, *TURNS]},
    "reasoning": {"messages": REASONED},
    "reasoning in the text": {
        "messages": said("a", "<think>\nb\n</think>\n\nc", "d", "<think>e</think>f")
    },
    "no thinking": {"messages": TURNS, "chat_template_kwargs": {"enable_thinking": False}},
    "completion": {"prompt": TURNS[:3], "completion": TURNS[3:]},
    "tools": {"messages": CALLED, "tools": TOOLS},
    "tools, ending in a call": {"messages": CALLED[:2], "tools": TOOLS},
    "tools, as a completion": {"prompt": CALLED[:3], "completion": CALLED[3:4], "tools": TOOLS},
}
WANT_PARTS = ("idefics", "llava", "smolvlm")
"""For these, TRL makes parts of each content on behalf of the model's processor."""


class _DefaultDate(datetime.datetime):
    @classmethod
    def now(cls, tz: Any = None) -> Any:
        return cls.fromisoformat(chats.DEFAULT_DATE)


def prepared_by_trl(tokenizer: Any, template: str | None, sample: dict[str, Any]) -> chats.Tokens:
    """Run SFTTrainer's own preparation. A stream leaves the sample as it is, where a table would add nulls."""
    accelerate.PartialState()
    trainer = SimpleNamespace(
        chat_template=template, completion_only_loss="prompt" in sample, _tokenizer=tokenizer
    )
    args = SimpleNamespace(
        assistant_only_loss=True, dataset_text_field="text", max_length=None, shuffle_dataset=False
    )
    examples = datasets.iterable_dataset.ExamplesIterable(lambda: [(0, copy.deepcopy(sample))], {})
    (row,) = trl.SFTTrainer._prepare_dataset(
        trainer, datasets.IterableDataset(examples), tokenizer, args, False, None, "train"
    )
    return row["input_ids"], [label != -100 for label in row["labels"]]


def in_parts(sample: dict[str, Any]) -> dict[str, Any]:
    fields = sample.keys() & {"messages", "prompt", "completion"}
    return sample | {field: trl.prepare_multimodal_messages(sample[field]) for field in fields}


@pytest.mark.integration("qwen3", "gptoss", "smolvlm")
@pytest.mark.parametrize("name", [name for name in trl_files() if not name.endswith("_training")])
def test_tokens_and_masks_are_those_of_trl(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", _DefaultDate)
    source = template_named(name)
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(write_model(tmp_path, source))
    tokenizer.add_tokens(sorted(set(re.findall(r"<[^<>\s'\"]+>", source))), special_tokens=True)
    found = find_training_template(tokenizer)
    try:
        template = trl.get_training_chat_template(tokenizer, require_prefix_preservation=False)
    except ValueError:
        assert not found
        return
    assert found == (template or "")
    section = HuggingFace(model="/", args=Arguments(assistant_only_loss=True))
    ours, compared = chats.Chats(tokenizer, section, found, has_structs=False), set()
    for kind, sample in SAMPLES.items():
        try:
            expected = prepared_by_trl(
                tokenizer, template, in_parts(sample) if name.startswith(WANT_PARTS) else sample
            )
        except (jinja2.TemplateError, TypeError):
            continue  # such as for a role that the template does not have
        try:
            tokens = ours.tokens(sample, None if "prompt" in sample else "messages")
        except Unfit:
            # TRL would train on such a chat without a word about the calls that are missing from it.
            assert "tools" in sample, kind
            assert "twice" not in tokenizer.decode(expected[0]).split("größe?")[1], kind
        else:
            assert tokens == expected, kind
            compared.add(kind)
    assert compared >= {"one turn", "two turns", "completion"}
    # TRL takes the last token of a chat, which for that Llama is the header of another turn.
    if not name.startswith((*WANT_PARTS, "llama3_1_v2")):
        end = chat_template_utils.get_chat_template_end_of_turn_token_id(
            tokenizer, chat_template=template
        )
        assert end in (None, tokenizer.eos_token_id, *ours.end_of_turn())


ONE_TURN = {"messages": said("a", "b")}
INFERRED = "<think>\n\n</think>\n\nb<|im_end|>"


@pytest.fixture
def start(tmp_path: Path) -> Any:
    model = models.llama(tmp_path / "model", template=template_named("qwen3"))
    data = write_lines(tmp_path / "chats.jsonl", [ONE_TURN] * 2)

    def started(*, masks: bool = True, **fields: Any) -> Any:
        args = {"assistant_only_loss": masks, "added_tokens": ["<|im_end|>"]}
        return adapter_for(data, model, {"args": args}, **fields)

    return started


def remove_trl(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (chat_templates, chats):
        monkeypatch.setattr(module, "trl_files", dict)


def test_a_job_of_an_earlier_release_keeps_its_masks(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(arithmetic_flags, "_version", 2)
    assert shown(start(), ONE_TURN)[1] == INFERRED


def test_a_job_keeps_its_masks_whether_a_node_has_trl_or_not(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    having = start()
    remove_trl(monkeypatch)
    lacking = start()
    with pytest.raises(InvalidDataset, match="pip install --upgrade trl"):
        shown(lacking, SAMPLES["two turns"])
    states = [adapter.companions.state_dict() for adapter in (having, lacking)]
    assert "training_template" not in states[1]
    lacking.companions.load_state_dict(states[0])
    having.companions.load_state_dict(states[1])
    assert [shown(adapter, ONE_TURN)[1] for adapter in (lacking, having)] == [
        f"{INFERRED}\n",
        INFERRED,
    ]
    assert lacking.companions.tokenizer.chat_template == having.companions.tokenizer.chat_template


def test_prepare_names_the_template_of_trl_and_takes_it_by_that_name(tmp_path: Path) -> None:
    prepare = Preparer(tmp_path)
    write_model(prepare.model, template_named("qwen3"))
    with pytest.raises(InvalidDataset, match="--chat-template qwen3_training"):
        prepare([SAMPLES["two turns"]])
    node = prepare.node()
    (node / "chat.json").write_bytes(chat_settings(prepare.model, "qwen3_training"))
    (document,) = prepare.shown(prepare([{"messages": said("a", "b", "c", "b")}], [node]))
    assert document.count(f"[{INFERRED}\n]") == 2


def test_a_job_that_continues_one_without_masks_gets_those_of_trl(start: Any) -> None:
    adapter = start(init_from={"job": "before"})
    adapter.companions.load_state_dict(start(masks=False).companions.state_dict())
    assert shown(adapter, ONE_TURN)[1] == f"{INFERRED}\n"
