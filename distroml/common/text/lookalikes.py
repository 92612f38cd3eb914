"""Detection of Unicode characters that resemble ASCII, as pasted from web pages and word processors.

They are valid in prose, so they are never replaced. Error messages about a value or line point them out.
"""

from __future__ import annotations

_SPACE, _QUOTE, _DASH, _NOTHING = "a space", "a plain quote", "a plain '-'", "nothing"
_MEANT = {
    "\u00a0": ("a no-break space", _SPACE),
    "\u202f": ("a narrow no-break space", _SPACE),
    "\u2007": ("a figure space", _SPACE),
    "\u3000": ("a full-width space", _SPACE),
    "\u200b": ("an invisible space", _NOTHING),
    "\u2060": ("an invisible joiner", _NOTHING),
    "\ufeff": ("a byte-order mark", _NOTHING),
    "\u00ad": ("a soft hyphen", _NOTHING),
    "\u2010": ("a typographic hyphen", _DASH),
    "\u2011": ("a no-break hyphen", _DASH),
    "\u2013": ("a typographic dash", _DASH),
    "\u2014": ("a typographic dash", _DASH),
    "\u2212": ("a typographic minus", _DASH),
} | dict.fromkeys("“”„‟‘’‚‛«»″′", ("a typographic quote", _QUOTE))
_FULL_WIDTH = range(0xFF01, 0xFF5F)
"""Latin letters, digits and signs as East Asian keyboards type them; at a fixed offset from
ASCII."""


def lookalike(text: str) -> str:
    """Return a sentence for an error message that names the first lookalike character in ``text``, or ""."""
    for character in text:
        if character in _MEANT:
            name, plain = _MEANT[character]
        elif ord(character) in _FULL_WIDTH:
            name, plain = "a full-width character", f"a plain '{chr(ord(character) - 0xFEE0)}'"
        else:
            continue
        shown = f"{character}, " if character.isprintable() else ""
        return f" It has {name} ({shown}U+{ord(character):04X}) where {plain} belongs."
    return ""
