"""Converts the common chat dataset layouts to the messages that chat templates expect.

A chat is a list of messages, a ``prompt`` with a ``completion``, or an Alpaca row. The sample's ``system`` is used if the
chat has no system message. Its ``tools``, ``documents`` and ``chat_template_kwargs`` are passed to the template.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from distroml.errors import UNDECODABLE
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.tasks.chats import alpaca, roles
from distroml.runtime.datasets.tasks.chats.roles import ASSISTANT
from distroml.runtime.datasets.tasks.packing import Unfit

Message = dict[str, Any]

USUAL_FIELDS: Final = ("messages", "conversations", "conversation")
_SPEAKERS: Final = roles.USUAL_NAMES | {"function_call": ASSISTANT, "observation": "tool"}
"""The role for each ShareGPT speaker name."""
_REASONING: Final = ("reasoning_content", "thinking", "reasoning")


@dataclass(frozen=True)
class Chat:
    messages: list[Message]
    answers: list[int]
    """The indices of the messages to train on."""
    variables: dict[str, Any]
    """Additional template variables, such as ``tools``."""

    @property
    def roles(self) -> set[str]:
        return {message["role"] for message in self.messages}


def chat_of(sample: Sample, field: str | None, *, has_structs: bool) -> Chat:
    """Extract the chat from a sample with messages, a prompt and completion, or Alpaca fields, or raise ``Unfit``.

    Args:
        has_structs: whether the sample comes from a table, which pads objects with null keys that must be dropped. In
            other formats, a null in a tool's arguments is meaningful.
    """

    def value(name: str, *, may_be_json: bool = True) -> Any:
        plain = _plain(sample.get(name), name, drops_nulls=has_structs)
        return _parsed(plain, name) if may_be_json and isinstance(plain, str) else plain

    field = field or next((name for name in USUAL_FIELDS if sample.get(name) is not None), None)
    if field is not None and field in sample:
        prompt, messages = [], _messages(value(field), field)
    elif field is None and "prompt" in sample and "completion" in sample:
        prompt = _turns(value("prompt", may_be_json=False), "prompt", "user")
        messages = prompt + _turns(value("completion", may_be_json=False), "completion", ASSISTANT)
    elif field is None and alpaca.is_alpaca(sample):
        prompt, messages = [], alpaca.as_messages(sample)
    else:
        wanted = (
            f"field {field!r}"
            if field
            else "messages, conversations, prompt and completion, or instruction and output"
        )
        raise Unfit(
            f"has no {wanted} (it has: {', '.join(map(str, sample)) or 'none'}). Name the list of messages with --field, "
            "or make one with a --transform"
        )
    system, first = sample.get("system"), len(prompt)
    if (
        isinstance(system, str)
        and system
        and all(roles.usual_name(message["role"]) != "system" for message in messages)
    ):
        messages, first = [{"role": "system", "content": system}, *messages], first + 1
    answers = [at for at in range(first, len(messages)) if _is_learned(messages[at])]
    variables = value("chat_template_kwargs") or {}
    if not isinstance(variables, dict):
        raise Unfit("has no object in 'chat_template_kwargs'")
    for name in ("tools", "documents"):
        if items := value(name):
            if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
                raise Unfit(
                    f"has no list of objects in {name!r}. Have a --transform fix or remove it"
                )
            variables[name] = items
    return Chat(messages, answers, variables)


def is_answer(message: Message) -> bool:
    """Return whether a message is the assistant's, under any of that role's names."""
    return roles.usual_name(message["role"]) == ASSISTANT


def _is_learned(message: Message) -> bool:
    if not is_answer(message):
        return False
    if (weight := message.get("weight", 1)) not in (0, 1):
        raise Unfit(f"has an answer with the weight {weight!r:.40}; it can be 0 or 1")
    return bool(weight)


def _turns(value: Any, field: str, role: str) -> list[Message]:
    return [{"role": role, "content": value}] if isinstance(value, str) else _messages(value, field)


def _messages(value: Any, field: str) -> list[Message]:
    if not isinstance(value, list):
        kind = "null" if value is None else type(value).__name__
        raise Unfit(
            f"has {kind} in {field!r}, not a list of messages. Name another --field, or have a --transform fix or drop it"
        )
    return [_message(item, f"message {at} of {field!r}") for at, item in enumerate(value, 1)]


def _message(value: Any, where: str) -> Message:
    items = value.items() if isinstance(value, dict) else ()
    message = {key: item for key, item in items if item is not None}
    if "role" not in message and "from" in message:
        if (speaker := str(message.pop("from")).strip().lower()) not in _SPEAKERS:
            raise Unfit(
                f"has {speaker!r:.40} as the speaker of {where}, which is none of {', '.join(_SPEAKERS)}. Have a "
                "--transform give it a role and a content"
            )
        message["role"] = _SPEAKERS[speaker]
        if speaker == "function_call":
            message |= {"content": "", "tool_calls": _tool_calls(message.pop("value", None), where)}
        elif "value" in message:
            message["content"] = message.pop("value")
    if not isinstance(message.get("role"), str) or message.keys().isdisjoint(
        ("content", "tool_calls")
    ):
        raise Unfit(
            f"has neither role and content nor from and value in {where}: {value!r:.80}. Have a --transform fix or drop it"
        )
    content = message.get("content", "")
    is_text = isinstance(content, list) and all(_is_text(part) for part in content)
    if not is_text and not isinstance(content, str):
        raise Unfit(
            f"has something other than text in {where}: {content!r:.80}. Have a --transform fix or drop it"
        )
    # Templates use different keys for the reasoning text.
    if names := [name for name in _REASONING if name in message]:
        message["reasoning_content"] = message[names[0]]
        message.setdefault("thinking", message[names[0]])
    return message


def _tool_calls(value: Any, where: str) -> list[dict[str, Any]]:
    """Convert LLaMA-Factory's ``function_call``, which is the JSON of one call or of a list of calls."""
    parsed = _parsed(value, where) if isinstance(value, str) else value
    calls = parsed if isinstance(parsed, list) else [parsed]
    if not calls or not all(isinstance(call, dict) and "name" in call for call in calls):
        raise Unfit(
            f"has a function_call without a name in {where}: {value!r:.80}. Have a --transform fix or drop it"
        )
    return [
        {"type": "function", "function": call | {"arguments": call.get("arguments", {})}}
        for call in calls
    ]


def _is_text(part: Any) -> bool:
    return isinstance(part, dict) and isinstance(part.get("text"), str)


def _parsed(text: str, field: str) -> Any:
    try:
        return json.loads(text) if text.strip() else None
    except UNDECODABLE as error:
        raise Unfit(
            f"has text in {field!r} that is not JSON ({error}). Have a --transform fix or drop it"
        ) from None


def _plain(value: Any, field: str, *, drops_nulls: bool) -> Any:
    """Deep-copy a value into plain JSON types, because a template can call methods on the objects it receives."""
    if value is None or type(value) in (str, int, float, bool):
        return value
    if isinstance(value, Mapping):
        entries = {key: item for key, item in value.items() if item is not None or not drops_nulls}
        return {key: _plain(item, field, drops_nulls=drops_nulls) for key, item in entries.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, field, drops_nulls=drops_nulls) for item in value]
    if hasattr(value, "tolist"):
        return _plain(value.tolist(), field, drops_nulls=drops_nulls)
    raise Unfit(
        f"has {type(value).__name__} in {field!r}, which is no text. Have a --transform fix or drop it"
    )
