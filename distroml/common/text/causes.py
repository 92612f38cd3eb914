"""Hints at the likely cause of a JSON, YAML or TOML syntax error, since parsers report only what they expected."""

from __future__ import annotations

import re

from distroml.common.text.lookalikes import lookalike

_LINE = re.compile(r"line (\d+)")
_FENCE = "```"
_LONGEST = 4096
"""Characters of a line that are examined."""
_TRAILING_COMMA = "no comma follows the last value"
_AFTER_NAME = r"(?:[:=\[,]|^)\s*"
_COMMON_MISTAKES = tuple(
    (frozenset(forms.split()), re.compile(pattern), hint)
    for forms, pattern, hint in (
        ("json yaml toml", r"\{\{|\{%|<%", "fill in the template first"),
        ("json yaml", r"\$\{", "write the value itself; variables are not filled in"),
        ("json", r"^\s*(?://|#|/\*)|\s(?://|#|/\*)", "JSON has no comments"),
        ("json", r",\s*[}\]]", _TRAILING_COMMA),
        ("json toml", _AFTER_NAME + r"(?:True|False|TRUE|FALSE)\b", "write true and false in lower case"),
        ("json", _AFTER_NAME + r"(?:None|Null|NULL)\b", "write null in lower case"),
        ("toml", r"=\s*(?:null|None|~)\s*$", "TOML has no null; leave the field out"),
        ("json toml", r"[:=]\s*[-+]?\.[0-9]", "write a 0 before the point"),
        ("json toml", r"[:=]\s*[-+]?0[0-9]", "a number does not begin with 0"),
        ("json toml", r"[:=]\s*[-+]?[0-9]+,[0-9]+\s*(?:,\s*)?$", "write a decimal point, not a comma"),
        ("json toml", r"\"[^\"]*\\", r"write \\ for a backslash in quotes"),
        ("yaml", r":\s*\"[^\"]*\\", r"write \\ for a backslash in double quotes, or use single ones"),
        ("json", r"'", "JSON has double quotes only"),
        ("json", r"(?:[{,]|^)\s*[A-Za-z_]\w*\s*:", "names of fields are in double quotes"),
        ("toml", r"^\s*[\w.-]+\s*:", "TOML has = between a name and its value"),
        ("toml", r"=\s*[A-Za-z/~$]", "text is in quotes"),
        ("yaml", r"^\s*\t", "indent with spaces, not with tabs"),
        ("yaml", r"^\s*[\w.-]+:[^\s:/]", "a space follows the colon"),
    )
)  # fmt: skip
"""Common mistakes: the formats, a pattern for the line, and advice. The first match wins."""


def cause(text: str, form: str, reason: str) -> str:
    """Return a sentence with the likely cause of a syntax error, or "" if none is recognized.

    ``reason`` is the parser's message, which names the line. The sentence starts with a space, so it can be appended to
    that.
    """
    lines = ["", *(line[:_LONGEST] for line in text.split("\n"))]
    if lines[1].startswith(_FENCE):
        return f" Line 1 begins a block of Markdown; leave out the lines with {_FENCE}."
    line_numbers = _LINE.findall(reason)
    wrong = min(int(line_numbers[-1]) if line_numbers else len(lines), len(lines) - 1)
    for number in (wrong, wrong - 1):  # a mistake between two lines is reported on the second
        if strange := lookalike(lines[number]):
            return f"{strange[:-1]} (line {number})."
    if (
        "trailing comma" in reason
    ):  # the reason names the comma's line, and the bracket may be on the next
        return f" Hint: {_TRAILING_COMMA}."
    last, line = lines[wrong - 1].rstrip(), lines[wrong]
    places = [line, last if form == "yaml" else last[-1:] + line.lstrip()]
    for forms, pattern, hint in _COMMON_MISTAKES:
        if form in forms and any(map(pattern.search, places)):
            return f" Hint: {hint}."
    return ""
