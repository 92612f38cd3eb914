"""Renders chat templates in transformers' Jinja dialect, without access to the clock or to randomness."""

from __future__ import annotations

import datetime
import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final, NoReturn

import jinja2
from jinja2 import ext, nodes
from jinja2.parser import Parser
from jinja2.runtime import Context
from jinja2.sandbox import ImmutableSandboxedEnvironment

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.tasks.chats import roles
from distroml.runtime.datasets.tasks.chats.messages import Chat, Message
from distroml.runtime.datasets.tasks.packing import Unfit

Span = tuple[int, int]
"""A half-open range of character offsets."""

_SHOWS_MARKS: Final = "distroml_shows_marks"
_MARK: Final = "\ufdd0\ufdef\ufdd0"
"""The delimiter placed around answers, made of noncharacters that Unicode reserves for internal use."""


class _Generation(ext.Extension):
    """The ``{% generation %}`` tag. It writes delimiters into the output, so its offsets are correct inside macros."""

    tags = {"generation"}

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        body = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        call = self.call_method("_shown", [nodes.ContextReference()])
        return nodes.CallBlock(call, [], [], body, lineno=line)

    def _shown(self, context: Context, caller: Callable[[], str]) -> str:
        return f"{_MARK}{caller()}{_MARK}" if context.get(_SHOWS_MARKS) else caller()


class Template:
    """A compiled, sandboxed chat template. The constructor raises ``InvalidDataset`` for syntax errors.

    Args:
        tokens: the special tokens, by names such as ``bos_token``.
    """

    def __init__(self, source: str, tokens: Mapping[str, str], today: datetime.date | None) -> None:
        self.source, self.tokens, self._today = source, tokens, today
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, ext.loopcontrols]
        )
        environment.filters |= {"tojson": _json, "random": _refuse_random}
        environment.globals |= {
            "raise_exception": _raise,
            "strftime_now": self._now,
            "lipsum": _refuse_random,
        }
        try:
            tree = environment.parse(source)
            self.has_marks = any(tree.find_all(nodes.ExtensionAttribute))
            self._compiled = environment.from_string(tree)
        except jinja2.TemplateSyntaxError as error:
            raise InvalidDataset(
                f"The chat template has an error in line {error.lineno}: {error.message} Fix it, or name another with "
                "--chat-template."
            ) from None

    def mentions(self, name: str) -> bool:
        return re.search(rf"\b{name}\b", self.source) is not None

    def with_its_roles(self, chat: Chat) -> Chat:
        """Return the chat with each role under its usual name, unless this template was written for the chat's own."""
        if all(roles.usual_name(role) == role for role in chat.roles):
            return chat
        # A template may print the roles that it gets, and spell out only the one in its generation prompt.
        prompts_alike = not self.mentions(roles.ASSISTANT) and any(
            self.mentions(role) for role in chat.roles if roles.usual_name(role) == roles.ASSISTANT
        )

        def name_for(role: str) -> str:
            usual = roles.usual_name(role)
            is_compared = self._quotes(role) and not self._quotes(usual)
            is_printed = prompts_alike and usual != role and not self.mentions(usual)
            return role if is_compared or is_printed else usual

        messages = [message | {"role": name_for(message["role"])} for message in chat.messages]
        return replace(chat, messages=messages)

    def _quotes(self, text: str) -> bool:
        return f"'{text}'" in self.source or f'"{text}"' in self.source

    def text(
        self, messages: list[Message], variables: Mapping[str, Any], *, prompts: bool = False
    ) -> str:
        """Render messages to a string, or raise ``Unfit`` if the template fails.

        Args:
            prompts: whether to append the generation prompt.
        """
        context = {"tools": None, "documents": None, **self.tokens, **variables}
        try:
            return self._compiled.render(context, messages=messages, add_generation_prompt=prompts)
        except (Unfit, MemoryError):
            raise
        except Exception as error:  # a template is a program
            unknown = roles.unknown(message["role"] for message in messages)
            has = f"has the unknown role {unknown[0]}, and " if unknown else ""
            raise Unfit(
                f"{has}makes the chat template fail: {str(error).rstrip('.'):.200}. Have a --transform fix or drop it, or "
                "name another --chat-template"
            ) from None

    def marked(
        self, messages: list[Message], variables: Mapping[str, Any]
    ) -> tuple[str, list[Span]]:
        """Render messages, and return the text with the spans inside ``{% generation %}`` tags, or raise ``Unfit``."""
        text = self.text(messages, variables)
        parts = self.text(messages, {**variables, _SHOWS_MARKS: True}).split(_MARK)
        if "".join(parts) != text or len(parts) % 2 == 0:
            raise Unfit(
                "has answers that cannot be located, since the chat template later changes what {% generation %} "
                "encloses. Put these marks around the finished text"
            )
        spans, at = [], 0
        for number, part in enumerate(parts):
            spans += [(at, at + len(part))] * (number % 2)
            at += len(part)
        return text, spans

    def _now(self, format: str) -> str:
        if self._today is None:
            raise Unfit(
                "makes the chat template ask for today's date, which would differ between workers and attempts. Give one, "
                "such as --chat-date 2026-01-31"
            )
        return self._today.strftime(format)


def _json(
    value: Any,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Implement ``tojson`` without the key sorting and HTML escaping of Jinja's built-in filter."""
    return json.dumps(
        value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys
    )


def _raise(message: str) -> NoReturn:
    raise jinja2.TemplateError(message)


def _refuse_random(*_: Any, **__: Any) -> NoReturn:
    raise jinja2.TemplateError("it uses randomness, so no two attempts would write the same")
