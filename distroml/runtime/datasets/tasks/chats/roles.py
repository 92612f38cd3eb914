"""The roles of a chat's messages, and the other names that datasets have for them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

ASSISTANT: Final = "assistant"
USUAL_NAMES: Final = {
    "system": "system",
    "human": "user",
    "user": "user",
    "gpt": ASSISTANT,
    "chatgpt": ASSISTANT,
    "model": ASSISTANT,
    "assistant": ASSISTANT,
    "tool": "tool",
}
"""The name that chat templates have for each known role."""
MAX_NAMED: Final = 16
"""How many different roles a worker reports, since a dataset may have a name for each speaker."""


def usual_name(role: str) -> str:
    """Return the name that templates have for a role in any letter case. An unknown role keeps its name."""
    return USUAL_NAMES.get(role.strip().lower(), role)


def unknown(roles: Iterable[str]) -> list[str]:
    """Return the distinct unknown roles, quoted for a message."""
    return sorted({quoted(role) for role in roles if usual_name(role) not in USUAL_NAMES})


def quoted(role: str) -> str:
    return f"{role!r:.32}"
