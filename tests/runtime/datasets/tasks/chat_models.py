"""A small tokenizer with chat templates of the usual kinds, and generated chats."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors

SPECIAL = ("<pad>", "<s>", "</s>", "<turn>", "<end>")
WORDS = ("a", "ab", "assistant", "user", "é", "😀", "<b>", "&", "\n", " ", '"')
TOOLS = [{"name": "größe", "description": "<&>", "parameters": {"z": 1, "a": None}}]

_HEAD = "{{ bos_token }}{% if tools %}{{ tools | tojson }}{% endif %}"
_PROMPT = "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
_BODY = "{{ m.content }}{% if m.tool_calls %}{{ m.tool_calls | tojson }}{% endif %}<end>"


def turns(body: str = _BODY, prompt: str = _PROMPT) -> str:
    return (
        _HEAD
        + "{% for m in messages %}<turn>{{ m.role }}\n"
        + body
        + "{{ '\\n' }}{% endfor %}"
        + prompt
    )


PLAIN = turns()
MARKED = turns(
    "{% if m.role == 'assistant' %}{% generation %}"
    + _BODY
    + "{% endgeneration %}{% else %}"
    + _BODY
    + "{% endif %}"
)
FORGETFUL = turns("{{ m.content if loop.last else m.content.split('|')[-1] }}<end>")
"""Only the last message keeps its reasoning, which is what precedes a bar."""
GEMMA = PLAIN.replace("<turn>assistant", "<turn>model").replace(
    "m.role", "'model' if m.role == 'assistant' else m.role"
)
"""Writes the assistant's turns under the name ``model``."""


def write_model(directory: Path, template: Any = PLAIN, **settings: Any) -> Path:
    """Bytes with a few merges. It adds a BOS where it is allowed to."""
    merges = [("a", "b"), ("Ċ", "Ċ"), ("Ġ", "a"), (":", "a")]
    pieces = [*SPECIAL, *sorted(pre_tokenizers.ByteLevel.alphabet()), *map("".join, merges)]
    tokenizer = Tokenizer(models.BPE({one: at for at, one in enumerate(pieces)}, merges))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(list(SPECIAL))
    tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 1)])
    directory.mkdir(exist_ok=True)
    tokenizer.save(str(directory / "tokenizer.json"))
    config = {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>", **settings}
    (directory / "tokenizer_config.json").write_text(
        json.dumps(config | {"chat_template": template})
    )
    return directory


def said(*contents: str) -> list[dict[str, Any]]:
    """The user and the assistant in turn."""
    roles = ("user", "assistant")
    return [{"role": roles[at % 2], "content": one} for at, one in enumerate(contents)]


def spoken(*roles: str) -> dict[str, Any]:
    """A chat in which each of these roles says its index."""
    return {"messages": [{"role": role, "content": str(at)} for at, role in enumerate(roles)]}


def generated(count: int, seed: int = 0) -> list[dict[str, Any]]:
    draw, chats = random.Random(seed), []
    for _ in range(count):
        texts = (
            "".join(draw.choices(WORDS, k=draw.randrange(6))) for _ in range(draw.randint(2, 5))
        )
        chat: dict[str, Any] = {"messages": said(*texts)}
        if draw.random() < 0.2:
            chat["tools"] = TOOLS
            chat["messages"][1] |= {"content": None, "tool_calls": [{"arguments": {"a": None}}]}
        if draw.random() < 0.3:
            chat["messages"].insert(0, {"role": "system", "content": "be brief"})
        chats.append(chat)
    return chats


def write_lines(path: Path, samples: list[dict[str, Any]]) -> Path:
    path.write_text("".join(f"{json.dumps(one)}\n" for one in samples))
    return path
