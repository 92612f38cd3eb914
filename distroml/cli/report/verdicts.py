"""Lays out verdicts and other notices as lines for a terminal. Pure."""

from __future__ import annotations

import re
import textwrap
from typing import TYPE_CHECKING, Final

from distroml.common.text.printable import printable
from distroml.common.text.quantities import numbered
from distroml.model.nodes.names import in_users_words

if TYPE_CHECKING:
    from distroml.client.types import IncidentView, Verdict

COLUMNS: Final = 100
INDENT: Final = "  "
MAX_EVIDENCE_LINES: Final = 14
"""The lines of evidence that a terminal shows, so that a whole verdict fits on one screen."""
_INSEPARABLE: Final = re.compile(
    r"(?<=\d) (?=(?:m?s|min|h|[kKMGT]i?B|steps?)\b|%)|(?:(?<=rank)|(?<=ranks)|(?<=step)) (?=\d)"
)
"""The spaces between a number and its unit or noun, at which no line should end."""
_GLUE: Final = "\0"


class Omitted(str):
    """A line on the terminal that stands for several, which the run's record keeps in its place."""

    lines: list[str]


def verdict_of(incident: IncidentView) -> Verdict:
    """Return an incident's verdict. An older node has none, so its reason stands in."""
    return incident.get("verdict") or {
        "kind": "other",
        "summary": in_users_words(incident["reason"], ""),
    }


def verdict_lines(
    verdict: Verdict, lead: str = "", *, columns: int = COLUMNS, is_whole: bool = False
) -> list[str]:
    """Return a verdict as lines: its summary after ``lead``, then its evidence, echoes and advice, indented.

    Args:
        is_whole: whether all evidence is shown.
    """
    evidence = evidence_lines(verdict, columns)
    if not is_whole and len(more := evidence[MAX_EVIDENCE_LINES:]) > 1:
        omitted = Omitted(f"{INDENT}... {len(more)} more lines in 'distroml report'")
        omitted.lines, evidence[MAX_EVIDENCE_LINES:] = more, [omitted]
    closing = []
    if echoes := verdict.get("echoes"):
        errors = "The errors" if verdict["kind"] == "hang" else "Connection errors"
        whose = f"{errors} of {numbered('rank', echoes)}"
        closing.append(f"{whose} are echoes of this failure, not its cause.")
    if advice := verdict.get("advice"):
        closing.append(f"What to do: {advice}")
    return [
        *wrapped(lead + verdict["summary"], columns),
        *evidence,
        *(line for text in closing for line in wrapped(INDENT + text, columns)),
    ]


def evidence_lines(verdict: Verdict, columns: int = COLUMNS) -> list[str]:
    """Return all of a verdict's evidence as indented lines."""
    return [line for text in verdict.get("evidence", ()) for line in _fitted(text, columns)]


def wrapped(text: str, columns: int = COLUMNS) -> list[str]:
    """Return printable lines of at most ``columns``, of which all but the first are indented.

    Options and paths stay whole where they fit into a line, so that they can be copied.
    """
    glued = _INSEPARABLE.sub(_GLUE, printable(text))
    lines = textwrap.wrap(glued, columns, subsequent_indent=INDENT, break_on_hyphens=False)
    return [line.replace(_GLUE, " ") for line in lines]


def _fitted(text: str, columns: int) -> list[str]:
    if not text.startswith(INDENT):
        return wrapped(INDENT + text, columns)
    line = INDENT + printable(text)
    return [line if len(line) <= columns else f"{line[: columns - 3]}..."]
