"""Converts rows with ``instruction``, ``input`` and ``output`` to chats or to Stanford Alpaca prompts."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from contextlib import suppress
from numbers import Integral
from typing import Any, Final, NamedTuple

from distroml.errors import UNDECODABLE
from distroml.runtime.datasets.tasks.packing import Unfit

_PREAMBLE: Final = "Below is an instruction that describes a task{}. Write a response that appropriately completes the request."
_WITH_INPUT: Final = ", paired with an input that provides further context"


class _Turn(NamedTuple):
    instruction: str
    input: str
    output: str


def is_alpaca(sample: Mapping[str, Any]) -> bool:
    return "instruction" in sample and "output" in sample


def as_messages(sample: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Convert an Alpaca row to chat messages as LLaMA-Factory does, ignoring ``system``. Raises ``Unfit``."""
    messages = []
    for turn in _turns(sample):
        request = "\n".join(filter(None, (turn.instruction, turn.input)))
        messages.append({"role": "user", "content": request})
        messages.append({"role": "assistant", "content": turn.output})
    return messages


def as_prompts(sample: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return a prompt and a response for each turn of an Alpaca row, or raise ``Unfit``.

    The row's ``system`` field, if any, replaces the standard preamble.
    """
    turns = _turns(sample)
    opening = _text(sample, "system") or _PREAMBLE.format(_WITH_INPUT if turns[-1].input else "")
    pairs = []
    for turn in turns:
        sections = [opening, f"### Instruction:\n{turn.instruction}"]
        if turn.input:
            sections.append(f"### Input:\n{turn.input}")
        pairs.append(("\n\n".join([*sections, "### Response:\n"]), turn.output))
        opening = ""
    return pairs


def _turns(sample: Mapping[str, Any]) -> list[_Turn]:
    last = _Turn(*(_text(sample, field) for field in _Turn._fields))
    has_request = last.instruction or last.input
    if not has_request or _is_missing(sample.get("output")):
        present = ", ".join(
            field for field in sample if not _is_missing(sample[field]) and str(sample[field])
        )
        raise Unfit(
            f"has no {'output' if has_request else 'instruction'}, which an Alpaca row needs (it has: {present or 'nothing'})"
        )
    return [*_history(sample.get("history")), last]


def _history(value: Any) -> list[_Turn]:
    if isinstance(value, str):  # as in a cell of a CSV file
        with suppress(*UNDECODABLE):
            value = json.loads(value.strip() or "null")
    if _is_missing(value):
        return []
    pairs = value.tolist() if hasattr(value, "tolist") else value
    turns = []
    for pair in pairs if isinstance(pairs, list | tuple) else [pairs]:
        match pair.tolist() if hasattr(pair, "tolist") else pair:
            case [str(instruction), str(output)]:
                turns.append(_Turn(instruction, "", output))
            case _:
                raise Unfit(
                    f'has {pair!r:.60} in its history, which must be a JSON list like [["instruction", "output"]]'
                )
    return turns


def _text(sample: Mapping[str, Any], field: str) -> str:
    value = sample.get(field)
    if _is_missing(value):
        return ""
    # Integers convert back to text exactly, but floats and booleans have lost their original spelling.
    if isinstance(value, bool) or not isinstance(value, str | Integral):
        raise Unfit(f"has no text in {field!r}, but {value!r:.60}. Store that field as text")
    return str(value)


def _is_missing(value: Any) -> bool:
    """Return whether a value is None or NaN, which pandas writes for an empty cell."""
    return value is None or (isinstance(value, float) and math.isnan(value))
