"""Alpaca and ShareGPT rows, from their files to what is learned."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import distroml
from distroml.errors import InvalidDataset
from tests.runtime.datasets.tasks.chat_models import write_lines
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.tasks.adapters import adapter_for, shown

pytestmark = pytest.mark.frameworks

ROW = {"instruction": "add", "input": "1 2", "output": "3"}
LATER = ROW | {"system": "be brief", "history": [["hi", "ho"]]}
CHAT = "<s><turn>user\nadd\n1 2<end>\n<turn>assistant\n3<end>\n"
_TASK, _WRITE = (
    "<s>Below is an instruction that describes a task",
    "Write a response that appropriately completes the request.",
)
_TURN = "\n\n### Instruction:\nadd\n\n### Input:\n1 2\n\n### Response:\n3</s>"
PROMPTED = f"{_TASK}, paired with an input that provides further context. {_WRITE}{_TURN}"


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("models")
    models.llama(folder / "chat", max_position_embeddings=1024)
    models.llama(folder / "base", template=None)
    return folder


def read(path: Path, model: Path, **args: Any) -> tuple[str, str]:
    return shown(adapter_for(path, model, {"args": args}), distroml.dataset(str(path))[0])


@pytest.mark.parametrize(
    ("row", "model", "args", "text", "learned"),
    [
        (ROW, "base", {}, PROMPTED, "3</s>"),
        (ROW | {"input": ""}, "base", {}, f"{_TASK}. {_WRITE}\n\n### Instruction:\nadd\n\n### Response:\n3</s>", "3</s>"),
        (LATER, "base", {}, f"<s>be brief\n\n### Instruction:\nhi\n\n### Response:\nho</s>{_TURN}", "ho</s>3</s>"),
        (ROW, "base", {"completion_only_loss": False}, PROMPTED, PROMPTED[3:]),
        (ROW, "chat", {}, CHAT, "3<end>"),
        (ROW, "chat", {"completion_only_loss": False}, CHAT, CHAT[3:]),
        (LATER, "chat", {}, f"<s><turn>system\nbe brief<end>\n<turn>user\nhi<end>\n<turn>assistant\nho<end>\n{CHAT[3:]}", "ho<end>3<end>"),
        (ROW | {"text": "x"}, "chat", {}, "<s>x</s>", "x</s>"),
        (ROW, "chat", {"dataset_text_field": "instruction"}, "<s>add</s>", "add</s>"),
        (ROW | {"text": "x"}, "chat", {"dataset_format": "alpaca"}, PROMPTED, "3</s>"),
        (ROW | {"text": "x"}, "chat", {"dataset_format": "alpaca_chat"}, CHAT, "3<end>"),
    ],
    ids=range(11),
)  # fmt: skip
def test_a_row_has_its_text_and_labels(
    root: Path, tmp_path: Path, row: Any, model: str, args: Any, text: str, learned: str
) -> None:
    assert read(write_lines(tmp_path / "a.jsonl", [row]), root / model, **args) == (text, learned)


def test_a_history_is_masked_under_a_template_that_rewrites_it(root: Path, tmp_path: Path) -> None:
    _, learned = read(
        write_lines(tmp_path / "a.jsonl", [LATER]), root / "base", chat_template="qwen3"
    )
    assert learned.replace("<think>\n\n</think>\n\n", "") == "ho<|im_end|>\n3<|im_end|>\n"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", '\ufeffinstruction;input;output;history\r\nadd;;3;"[[""hi"", ""ho""]]"\r\nmore;x;4;\r\n'),
        ("a.json", json.dumps([LATER | {"input": float("nan"), "system": None}], indent=2)),
    ],
)  # fmt: skip
def test_rows_from_spreadsheets_and_pandas_are_read(
    root: Path, tmp_path: Path, name: str, content: str
) -> None:
    (tmp_path / name).write_text(content)
    text, learned = read(tmp_path / name, root / "chat")
    assert ("user\nadd<end>" in text, learned) == (True, "ho<end>3<end>")


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"instruction": "a", "response": "b"}, r"has no output.*it has: instruction, response"),
        (ROW | {"output": {"sum": 3}}, "has no text in 'output'"),
        (ROW | {"history": ["hi", "ho"]}, "has 'hi' in its history"),
        ({"conversations": [{"from": "function_call", "value": "3"}]}, "has a function_call without a name"),
    ],
)  # fmt: skip
def test_a_bad_row_is_named(root: Path, tmp_path: Path, row: Any, words: str) -> None:
    with pytest.raises(InvalidDataset, match=rf"\(a.jsonl, line 1\) {words}"):
        read(write_lines(tmp_path / "a.jsonl", [row]), root / "chat")


def test_a_function_call_is_learned_and_its_observation_is_not(root: Path, tmp_path: Path) -> None:
    call = json.dumps({"name": "twice", "arguments": {"n": 2}})
    turns = {" Human": "2?", "function_call": call, "observation": "four", "gpt": "4"}
    row = {
        "conversations": [{"from": speaker, "value": text} for speaker, text in turns.items()],
        "tools": json.dumps([{"name": "twice"}]),
    }
    path = write_lines(tmp_path / "a.jsonl", [row] * 2)
    text, learned = read(path, root / "chat", chat_template="qwen_25", assistant_only_loss=True)
    assert "<tool_response>\nfour" in text
    assert learned == f"<tool_call>\n{call}\n</tool_call><|im_end|>\n4<|im_end|>\n"
