"""Groups what the launchers of a run have said on their terminals, since they mostly tell the same story. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from distroml.cli.report.record.format import Launcher
from distroml.common.text.losses import kind_of
from distroml.spec import FEW_HOSTS

SAME_MESSAGE_S: Final = 10.0
"""The time within which equal messages of a few hosts count as one."""
SAME_KIND_S: Final = 60.0
"""The same for many hosts, which learn the news at different times, and whose messages therefore differ in figures."""


class Message(NamedTuple):
    """What one or more launchers have said, in the words of the first."""

    at: float
    lines: list[str]
    speakers: list[Launcher]


def messages_of(
    launchers: Sequence[Launcher],
    is_wanted: Callable[[Launcher, float, list[str]], bool] = lambda *_: True,
) -> list[Message]:
    """Return the launchers' messages by time. One that a launcher repeats is another message."""
    is_large = len(launchers) > FEW_HOSTS
    said = sorted(
        (at, index, lines)
        for index, launcher in enumerate(launchers)
        for at, lines in launcher.said
        if is_wanted(launcher, at, lines)
    )
    messages: list[Message] = []
    recent: dict[str, list[tuple[Message, set[int]]]] = {}
    for at, index, lines in said:
        text = " ".join(" ".join(lines).split())
        alike = recent.setdefault(kind_of(text) if is_large else text, [])
        since = at - (SAME_KIND_S if is_large else SAME_MESSAGE_S)
        alike[:] = [(message, heard) for message, heard in alike if message.at >= since]
        if (entry := next((each for each in alike if index not in each[1]), None)) is None:
            alike.append(entry := (Message(at, lines, []), set()))
            messages.append(entry[0])
        entry[0].speakers.append(launchers[index])
        entry[1].add(index)
    return messages
