"""Where a tokenizer's chat template is found."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from distroml.client.code.chat_settings import chat_settings
from distroml.errors import InvalidSpec

CONFIG = "tokenizer_config.json"
NAMED = {"chat_template": [{"name": "rag", "template": "R"}, {"name": "short", "template": "S"}]}


def settings(directory: Path, files: dict[str, Any], chosen: str | None = None) -> dict[str, Any]:
    for name, held in files.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_bytes(
            held if isinstance(held, bytes) else json.dumps(held).encode()
        )
    found: dict[str, Any] = json.loads(
        chat_settings(directory, directory / chosen if chosen in files else chosen)
    )
    return found


@pytest.mark.parametrize(
    ("files", "chosen", "templates"),
    [
        ({CONFIG: {"chat_template": "A"}}, None, {"default": "A"}),
        ({"chat_template.json": {"chat_template": "A"}}, None, {"default": "A"}),
        (
            {
                CONFIG: NAMED,
                "chat_template.jinja": b"A",
                "additional_chat_templates/tool_use.jinja": b"T",
            },
            None,
            {"default": "A", "tool_use": "T"},
        ),
        ({CONFIG: NAMED}, "short", {"default": "S"}),
        ({CONFIG: NAMED, "own.j2": "é\r\n".encode("utf-16")}, "own.j2", {"default": "é\n"}),
        ({"own.json": b'\xef\xbb\xbf{"chat_template": "A"}'}, "own.json", {"default": "A"}),
    ],
)
def test_the_template_is_found(
    tmp_path: Path, files: dict[str, Any], chosen: str | None, templates: dict[str, str]
) -> None:
    found = settings(tmp_path, files, chosen)["chat_template"]
    assert {one["name"]: one["template"] for one in found} == templates


def test_special_tokens_go_along_and_other_settings_do_not(tmp_path: Path) -> None:
    config = {"chat_template": "A", "bos_token": "<s>", "name_or_path": "/home/me"}
    found = settings(tmp_path, {CONFIG: config, "special_tokens_map.json": {"eos_token": "</s>"}})
    assert found.keys() == {"chat_template", "bos_token", "eos_token"}


@pytest.mark.parametrize(
    ("files", "chosen", "told"),
    [
        ({}, None, "has no chat template.*--chat-template"),
        ({CONFIG: NAMED}, None, "no default template.*rag, short"),
        ({CONFIG: NAMED}, "lost.jinja", "neither a file nor .*rag, short"),
        ({CONFIG: b"{"}, None, "is not JSON"),
        ({CONFIG: {"chat_template": [1]}}, None, "must be a text"),
        ({CONFIG: {"chat_template": [{"name": []}]}}, None, "must be a text"),
        ({"chat_template.jinja": b"caf\xe9"}, None, "not UTF-8"),
    ],
)
def test_a_missing_or_broken_one_is_named(
    tmp_path: Path, files: dict[str, Any], chosen: str | None, told: str
) -> None:
    with pytest.raises(InvalidSpec, match=told):
        settings(tmp_path, files, chosen)
