"""Pure comparison of a run's command with that of the run whose state it would continue from."""

from __future__ import annotations

import difflib
import shlex
from collections.abc import Sequence

from distroml.common.text.quantities import counted, first_of

MAX_NAMED = 8


def in_arguments(kept: Sequence[Sequence[str]], now: Sequence[str]) -> str:
    """Describe how ``now`` differs from the most similar host's arguments, or return an empty string."""
    differences = min((_differences(_grouped(words), _grouped(now)) for words in kept), key=len)
    return first_of(differences, MAX_NAMED)


def in_ranks(kept: int, now: range) -> str:
    """Describe how the numbers of ranks that the command allows differ from ``kept``, or return an empty string."""
    if kept in now:
        return ""
    allowed = f"{now[0]} to {now[-1]}" if len(now) > 1 else now[0]
    return f"it had {counted(kept, 'rank')}, and now has {allowed}"


def _grouped(words: Sequence[str]) -> list[str]:
    """Join each option with the words that follow it, so that a changed value is shown with its name."""
    groups: list[list[str]] = []
    for word in words:
        if _is_option(word) or not groups or not _is_option(groups[-1][0]):
            groups.append([])
        groups[-1] += word.split("=", 1) if _is_option(word) else [word]
    return [shlex.join(group) for group in groups]


def _is_option(word: str) -> bool:
    return word.startswith("-") and word.lstrip("-")[:1].isalpha()


def _differences(before: list[str], now: list[str]) -> list[str]:
    found = []
    matcher = difflib.SequenceMatcher(a=before, b=now, autojunk=False)
    for kind, begin, end, new_begin, new_end in matcher.get_opcodes():
        old, new = " ".join(before[begin:end]), " ".join(now[new_begin:new_end])
        texts = {
            "replace": f"'{old}' is now '{new}'",
            "delete": f"'{old}' is gone",
            "insert": f"'{new}' is new",
        }
        found += [texts[kind]] if kind in texts else []
    return found
