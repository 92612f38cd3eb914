"""Packs chats as documents in which only the assistant's answers count toward the loss."""

from __future__ import annotations

import datetime
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE, InvalidDataset
from distroml.model.datasets.task_jobs import RESPELLED, ROLE_READ_AS, UNKNOWN_ROLE, Preparation
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.index import PREPARED
from distroml.runtime.datasets.tasks.chats import answers, roles
from distroml.runtime.datasets.tasks.chats.messages import Chat, chat_of
from distroml.runtime.datasets.tasks.chats.templates import Template
from distroml.runtime.datasets.tasks.documents import Document, DocumentPacker, Source
from distroml.runtime.datasets.tasks.packing import Unfit, load_tokenizer, refuse_surrogates
from distroml.spec.frameworks.chat_templates import training_name, trl_name_of

WITH_STRUCTS: Final = ("parquet", "arrow", PREPARED)


class _Named(Struct):
    name: str
    template: str


class _Added(Struct):
    content: str
    single_word: bool = False
    lstrip: bool = False
    rstrip: bool = False
    normalized: bool = False
    special: bool = False


class _Config(Struct):
    chat_template: str | list[_Named]
    added_tokens_decoder: dict[int, _Added] = {}


@dataclass(frozen=True)
class _ChatSource(Source):
    rendered: Sequence[answers.Rendered]
    is_marked: bool
    roles: set[str]
    """The roles as the sample spells them."""


class ChatPacker(DocumentPacker):
    """Renders, tokenizes and packs chats. It adds no tokens to the template's output, so BOS is not doubled.

    Args:
        settings: the path of a ``tokenizer_config.json``.
        format: the source dataset's format.

    Raises:
        InvalidDataset: the tokenizer or the template cannot be loaded.
    """

    def __init__(self, path: Path, settings: Path, how: Preparation, format: str) -> None:
        tokenizer = load_tokenizer(path)
        config, tokens = _settings(settings)
        _add_tokens(tokenizer, config.added_tokens_decoder)
        sources = config.chat_template
        named = [_Named("default", sources)] if isinstance(sources, str) else sources
        self._templates = {
            entry.name: Template(entry.template, tokens, _date(how.chat_date))
            for entry in named
            if entry.name in ("default", "tool_use")
        }
        if "default" not in self._templates:
            raise InvalidDataset(f"{settings.name} has no chat template of the name default.")
        if how.split_turns and all(template.has_marks for template in self._templates.values()):
            raise InvalidDataset(
                "--split-turns has no effect: this chat template marks its answers with {% generation %}."
            )
        if how.chat_date and not any(
            template.mentions("strftime_now") for template in self._templates.values()
        ):
            raise InvalidDataset(
                "--chat-date has no effect: this chat template does not call strftime_now."
            )
        added = {token.content for token in tokenizer.get_added_tokens_decoder().values()}
        self._ends = tuple(token.strip() for token in added if token.strip())
        self._how, self._has_structs = how, format in WITH_STRUCTS
        padding = tokenizer.token_to_id(tokens.get("pad_token") or tokens.get("eos_token", ""))
        super().__init__(tokenizer, how, padding or 0)

    def taken(self, sample: Sample, number: int) -> _ChatSource:
        written = chat_of(sample, self._how.field, has_structs=self._has_structs)
        template = self._templates["default"]
        if "tools" in written.variables:
            template = self._templates.get("tool_use", template)
        chat = template.with_its_roles(written)
        if not chat.answers:
            rendered = []
        elif template.has_marks:
            rendered = [answers.by_marks(template, chat)]
        else:
            rendered = self._by_prompts(template, chat)
        if texts := [rendering.text for rendering in rendered]:
            check_written(template, chat, "".join(texts))
        return _ChatSource(number, texts, rendered, template.has_marks, written.roles)

    def files(self, taken: Iterable[Any], tally: Counter[str]) -> Iterator[bytes]:
        return super().files(_counting_roles(taken, tally), tally)

    def _by_prompts(self, template: Template, chat: Chat) -> list[answers.Rendered]:
        try:
            return answers.by_prompts(template, chat, self._ends, may_split=self._how.split_turns)
        except Unfit as error:
            # Only suggest TRL's template, since a preparation must not depend on what each node has installed.
            if (name := trl_name_of(template.source)) and (variant := training_name(name)):
                raise Unfit(f"{error}. TRL has one: --chat-template {variant}") from None
            raise

    def documents(self, source: _ChatSource, encodings: Sequence[Any]) -> list[Document]:
        documents = []
        for rendered, encoding in zip(source.rendered, encodings, strict=True):
            ids = np.array(encoding.ids, np.int32)
            learned = answers.learned(rendered, encoding.offsets, is_marked=source.is_marked)
            documents.append(np.where(learned, ids, ~ids))
        return documents


def _counting_roles(sources: Iterable[_ChatSource], tally: Counter[str]) -> Iterator[_ChatSource]:
    """Pass on ``sources``, and count those with each role that is unknown or has another name than usual."""
    for source in sources:
        respelled = [
            f"{roles.quoted(role)} as {usual}"
            for role in sorted(source.roles)
            if (usual := roles.usual_name(role)) != role
        ]
        tally[RESPELLED] += bool(respelled)
        for prefix, names in (
            (ROLE_READ_AS, respelled),
            (UNKNOWN_ROLE, roles.unknown(source.roles)),
        ):
            for key in (prefix + name for name in names):
                if (
                    key in tally
                    or sum(other.startswith(prefix) for other in tally) < roles.MAX_NAMED
                ):
                    tally[key] += 1
        yield source


def check_written(template: Template, chat: Chat, text: str) -> None:
    """Raise ``Unfit`` if the rendered text omits or mangles parts of the chat, which Jinja does silently."""
    refuse_surrogates(text, "its chat")
    used = ["tools"] * ("tools" in chat.variables)
    used += ["tool_calls"] * any(message.get("tool_calls") for message in chat.messages)
    for name in used:
        if not template.mentions(name):
            raise Unfit(
                f"has {name}, which the chat template does not write. Name another --chat-template, or have a --transform "
                "remove them"
            )
    answer = chat.messages[chat.answers[-1]].get("content")
    words = re.findall(r"\w+", answer) if isinstance(answer, str) else []
    if words and not any(word in text for word in words):
        raise Unfit(
            "has an answer that the chat template does not write. If the template expects each content as a list of parts, "
            "have a --transform make one"
        )
    contents = (message.get("content") for message in chat.messages)
    if any(content and isinstance(content, list) and str(content) in text for content in contents):
        raise Unfit(
            "has a content in parts, which the chat template prints as a Python list. Have a --transform join them"
        )


def _date(text: str | None) -> datetime.date | None:
    try:
        return None if text is None else datetime.date.fromisoformat(text)
    except ValueError:
        raise InvalidDataset(f"--chat-date must be a date like 2026-01-31, not {text!r}.") from None


def _settings(path: Path) -> tuple[_Config, dict[str, str]]:
    """Parse a ``tokenizer_config.json`` into its chat settings and its special tokens by name."""
    try:
        data = path.read_bytes()
        config, document = decode_json(data, type=_Config), decode_json(data)
    except (OSError, *UNDECODABLE) as error:
        raise InvalidDataset(
            f"The tokenizer's settings cannot be read: {error}. They must be a tokenizer_config.json with a chat_template."
        ) from None
    named = {key: value for key, value in document.items() if key.endswith("_token")}
    texts = {
        key: value.get("content") if isinstance(value, dict) else value
        for key, value in named.items()
    }
    return config, {key: value for key, value in texts.items() if isinstance(value, str)}


def _add_tokens(tokenizer: Any, added: dict[int, _Added]) -> None:
    """Add the tokens from ``tokenizer_config.json``, which some models omit from ``tokenizer.json``, and check ids."""
    from tokenizers import AddedToken

    for number, token in sorted(added.items()):
        tokenizer.add_tokens([AddedToken(**msgspec.structs.asdict(token))])
        if (actual := tokenizer.token_to_id(token.content)) != number:
            raise InvalidDataset(
                f"The token {token.content!r} has the id {number} in tokenizer_config.json, and {actual} by tokenizer.json. "
                "Take both files from one model."
            )
