"""Templates by name and from other models, with the tokens that they need."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import peft
import pytest
import torch
import transformers
import trl

from distroml.errors import InvalidSpec
from distroml.runtime.training.frameworks.huggingface.tasks import chats, training_template
from distroml.runtime.training.frameworks.huggingface.weights import progress
from distroml.spec.frameworks.chat_templates import template_named
from tests.runtime.datasets.tasks.chat_models import said, write_lines, write_model
from tests.runtime.training.frameworks.huggingface import models
from tests.runtime.training.frameworks.huggingface.conftest import Node
from tests.runtime.training.frameworks.huggingface.tasks.adapters import adapter_for, shown
from tests.runtime.training.frameworks.huggingface.test_recovery import (
    ARGS,
    ENDLESS,
    kill,
    past,
    until,
)

pytestmark = pytest.mark.frameworks

CHAT = {"messages": said("a", "b")}
MARKERS = ["<|im_start|>", "<|im_end|>"]


@pytest.fixture
def start(tmp_path: Path) -> Any:
    data, base = (
        write_lines(tmp_path / "a.jsonl", [CHAT] * 2),
        models.llama(tmp_path / "base", template=None),
    )
    return lambda **args: adapter_for(data, base, {"args": {"assistant_only_loss": True, **args}})


@pytest.fixture
def donor(tmp_path: Path) -> str:
    """A tokenizer with more added tokens than the base has spare rows."""
    folder = write_model(tmp_path / "donor", template_named("qwen3"))
    tokenizer = transformers.PreTrainedTokenizerFast.from_pretrained(folder)
    tokenizer.add_tokens([*(f"<{at}>" for at in range(9)), *MARKERS], special_tokens=True)
    tokenizer.eos_token = MARKERS[1]
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.mark.parametrize("added", [[], MARKERS])
def test_chatml_warns_unless_its_markers_are_tokens(
    start: Any, monkeypatch: pytest.MonkeyPatch, added: list[str]
) -> None:
    logged: list[str] = []
    monkeypatch.setattr(chats, "say", logged.append)
    text, learned = shown(start(chat_template="chatml", added_tokens=added), CHAT)
    assert text == "<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\nb<|im_end|>\n"
    assert learned == "b<|im_end|>"
    assert (f"added_tokens: {sorted(MARKERS)}" in "".join(logged)) == (not added)


@pytest.mark.parametrize(("added", "warns"), [([*MARKERS, "<more>"], False), (MARKERS[::-1], True)])
def test_a_continued_job_is_warned_if_its_tokens_have_other_rows(
    start: Any, monkeypatch: pytest.MonkeyPatch, added: list[str], warns: bool
) -> None:
    logged: list[str] = []
    monkeypatch.setattr(training_template, "say", logged.append)
    monkeypatch.setattr(progress, "report_while", lambda *_: None)
    before, after = (start(chat_template="chatml", added_tokens=some) for some in (MARKERS, added))
    before.build_model(before.spec)
    after.companions.load_state_dict(before.companions.state_dict())
    assert ("as '<|im_start|>'" in "".join(logged)) == warns


def test_a_template_that_is_not_there_is_refused(start: Any, tmp_path: Path) -> None:
    with pytest.raises(InvalidSpec, match="perhaps llama3 was meant"):
        start(chat_template="lama3")
    with pytest.raises(InvalidSpec, match="has no chat template"):
        start(chat_template_path=str(tmp_path / "base"))


def test_a_model_gives_its_template_and_tokens_as_in_trl(
    start: Any, donor: str, tmp_path: Path
) -> None:
    ours, base = start(chat_template_path=donor).companions.tokenizer, tmp_path / "base"
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    _, theirs, _ = trl.clone_chat_template(
        model, transformers.AutoTokenizer.from_pretrained(base), donor
    )
    assert ours.get_vocab() == theirs.get_vocab()
    assert (ours.chat_template, ours.eos_token) == (theirs.chat_template, theirs.eos_token)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "is_tied", "lora"),
    [("data_parallel", False, None), ("fsdp", True, None), ("data_parallel", True, {}), ("fsdp", False, {})],
)  # fmt: skip
def test_grown_embeddings_begin_as_the_pretrained_ones_and_are_trained_and_exported(
    node: Node, donor: str, tmp_path: Path, strategy: str, is_tied: bool, lora: Any
) -> None:
    base = models.llama(tmp_path / "base", template=None, tie_word_embeddings=is_tied)
    args = {"chat_template_path": donor, "assistant_only_loss": True, "max_steps": 2}
    section = {"model": base, "args": args, "lora": lora}
    output = node.export(
        node.train(node.dataset(models.chats(32)), section, distributed={"strategy": strategy})
    )
    kind = transformers.AutoModelForCausalLM if lora is None else peft.AutoPeftModelForCausalLM
    trained = kind.from_pretrained(output, dtype=torch.float32)
    expected = transformers.AutoModelForCausalLM.from_pretrained(base)
    expected.resize_token_embeddings(320)
    tokenizer = transformers.AutoTokenizer.from_pretrained(output)
    for layer in ("get_input_embeddings", "get_output_embeddings"):
        after, before = (getattr(model, layer)().weight.float() for model in (trained, expected))
        torch.testing.assert_close(after, before, atol=3e-4, rtol=0)
        assert not after[tokenizer.eos_token_id].equal(after[-1])
    assert tokenizer.chat_template == template_named("qwen3")
    assert (
        tokenizer.eos_token_id in transformers.GenerationConfig.from_pretrained(output).eos_token_id
    )


@pytest.mark.slow
def test_kills_change_nothing_with_new_tokens_and_a_training_template(
    node: Node, donor: str, tmp_path: Path
) -> None:
    args = ARGS | {"chat_template_path": donor, "assistant_only_loss": True}
    section = {"model": models.llama(tmp_path / "base", template=None), "args": args}
    dataset = node.dataset(models.chats(30))
    job_id = node.submit(dataset, section, steps=ENDLESS)
    job = until(node, job_id, lambda _: node.client.checkpoints(job_id)["checkpoints"])
    for victims in (1, 2):
        kill(job["workers"][:victims])
        job = past(node, job_id, node.client.job(job_id)["step"], job["generation"])
    node.client.stop(job_id)
    disturbed = node.end_of(job_id, "STOPPED")["result"]
    calm = node.train(dataset, section, steps=disturbed["step"])["result"]
    assert disturbed["state_digest"] == calm["state_digest"]
