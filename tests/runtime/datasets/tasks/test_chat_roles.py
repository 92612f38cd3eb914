"""``prepare`` with roles that have other names than ``user`` and ``assistant``."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.tasks.chats import roles
from tests.runtime.datasets.tasks.chat_models import GEMMA, MARKED, PLAIN, spoken, write_model
from tests.runtime.datasets.tasks.preparations import Preparer

USUAL = spoken("system", "user", "assistant", "tool", "assistant")
OWN_NAMES = (
    "{% for m in messages %}{% if m.role == 'human' %}({{ m.content }})"
    "{% elif m.role == 'gpt' %}{{ m.content }}<end>{% endif %}{% endfor %}"
)


@pytest.fixture
def prepared(tmp_path: Path) -> Preparer:
    return Preparer(tmp_path)


@pytest.mark.parametrize("template", [PLAIN, MARKED, GEMMA], ids=["plain", "marked", "gemma"])
def test_other_names_of_roles_give_the_same_tokens_and_labels(
    prepared: Preparer, template: str
) -> None:
    write_model(prepared.model, template)
    chats = [
        spoken("System", "User", "Assistant", "Tool", "assistant") | {"system": "unused"},
        spoken("SYSTEM", " user", "ASSISTANT", "tool", "Model"),
        spoken("system", "human", "gpt", "tool", "model"),
    ]
    assert prepared.shown(prepared([USUAL])) * 3 == prepared.shown(prepared(chats))
    assert "'Assistant' as assistant" in prepared.notes[-1]


@pytest.mark.parametrize(
    ("template", "chat", "shown"),
    [
        (OWN_NAMES, spoken("human", "gpt"), "(0)[1<end>]"),
        ("I am an assistant." + OWN_NAMES, spoken("human", "gpt"), "I am an assistant.(0)[1<end>]"),
        (
            PLAIN.replace("assistant", "Assistant"),
            spoken("Human", "Assistant"),
            "<s><turn>Human\n0<end>\n<turn>Assistant\n[1<end>]\n",
        ),
        (
            PLAIN.replace("assistant", "Assistant").replace("m.role", "m.role | capitalize"),
            spoken("human", "model"),
            "<s><turn>User\n0<end>\n<turn>Assistant\n[1<end>]\n",
        ),
        (
            MARKED.replace("assistant", "model"),
            spoken("user", "model"),
            "<s><turn>user\n0<end>\n<turn>model\n[1<end>]\n",
        ),
    ],
    ids=["compared", "assistant-in-prose", "printed", "capitalized", "marked"],
)
def test_a_template_gets_the_names_that_it_was_written_for(
    prepared: Preparer, template: str, chat: dict[str, Any], shown: str
) -> None:
    write_model(prepared.model, template)
    assert prepared.shown(prepared([chat])) == [shown]


def test_an_unknown_role_is_written_as_it_is_and_named(prepared: Preparer) -> None:
    chat = spoken("user", "assistant", "observation", "Bot")
    assert prepared.shown(prepared([chat, chat, USUAL]))[-1].endswith(
        "[1<end>]\n<turn>observation\n2<end>\n<turn>Bot\n3<end>\n"
    )
    assert "Unknown roles: 'Bot' in 2 chats, 'observation' in 2 chats." in prepared.notes[-1]


@pytest.mark.parametrize(
    ("template", "chat"),
    [
        (PLAIN, spoken("user", "bot")),
        ("{{ raise_exception('roles must alternate') }}", spoken("bot", "assistant")),
    ],
    ids=["nothing-is-left", "the-template-fails"],
)
def test_a_refusal_names_the_unknown_role(
    prepared: Preparer, template: str, chat: dict[str, Any]
) -> None:
    write_model(prepared.model, template)
    with pytest.raises(InvalidDataset, match=r"[Uu]nknown role.*'bot'"):
        prepared([chat])


def test_the_names_of_many_speakers_leave_room_for_the_advice(prepared: Preparer) -> None:
    prepared([spoken(f"{number} " * 50, "assistant") for number in range(40)])
    assert prepared.notes[-1].endswith("--transform.")


def test_preparing_again_spares_the_files_in_which_a_release_missed_answers(
    prepared: Preparer, monkeypatch: pytest.MonkeyPatch
) -> None:
    chats = [spoken("user", "assistant", "user", "Assistant")]
    with monkeypatch.context() as release:
        release.setattr(roles, "usual_name", lambda role: role)
        earlier = prepared(chats, to="out")
    (mended,) = prepared.shown(prepared(chats, to="out"))
    (stored,) = prepared.shown(earlier)
    assert (stored.count("["), mended.count("[")) == (1, 2)


def test_chats_with_the_usual_roles_keep_their_file_names(prepared: Preparer) -> None:
    prepared([USUAL, spoken("user", "assistant", "ipython")], to="out")
    assert (prepared.directory / "out/part-0000-0000.samples").exists()
