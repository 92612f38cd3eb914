"""Reading and writing the little Markdown that the extensions need."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

FENCED = r"^ *```.*?^ *```"
_CODE_SPAN = re.compile(r"(``.+?``|`[^`]+`)")


def anchors(page: str) -> set[str]:
    """The names under which GitHub links the headings of a page."""
    prose = re.sub(FENCED, "", page, flags=re.DOTALL | re.MULTILINE)
    return {slug(heading) for heading in re.findall(r"^#+ (.+)$", prose, re.MULTILINE)}


def slug(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def escaped(text: str) -> str:
    """Help text as Markdown in which only code spans are markup."""
    parts = _CODE_SPAN.split(text)
    parts[::2] = [re.sub(r"([\\*_<\[\]#{])", r"\\\1", part) for part in parts[::2]]
    return "".join(parts)


def code(text: object) -> str:
    return f"`{text}`" if text != "" else ""


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table without its empty columns; nothing if it has no rows."""
    body = list(rows)
    if not body:
        return ""
    used = [at for at in range(len(header)) if any(row[at] for row in body)]
    return "\n".join(
        "| " + " | ".join(" ".join(row[at].split()).replace("|", r"\|") for at in used) + " |"
        for row in (header, ["---"] * len(header), *body)
    )


def docstring(text: str) -> str:
    """A docstring as Markdown: ``Args:`` and the like become lists, indented examples stay code."""
    return "\n\n".join(map(_paragraph, text.split("\n\n")))


def _paragraph(text: str) -> str:
    if text.startswith("    "):
        return text
    if text.startswith(">>> "):
        return f"```pycon\n{text}\n```"
    first, _, rest = text.partition("\n")
    if first in ("Args:", "Raises:", "Attributes:"):
        items = re.sub(r"^    (\S+):", r"- `\1`:", rest, flags=re.MULTILINE)
        return f"{first}\n\n{escaped(items)}"
    return escaped(re.sub(r"::$", ":", text))
