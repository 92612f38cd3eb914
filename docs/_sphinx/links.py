"""Checks links to files outside of the manual, which Sphinx does not know.

A linked file is copied into the site. A link to a directory becomes plain text.
"""

from __future__ import annotations

import re
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.util import logging
from sphinx.util.typing import ExtensionMetadata

from docs._sphinx.markdown import FENCED, anchors

_LOG = logging.getLogger(__name__)
_CODE_OR_LINK = re.compile(
    rf"{FENCED}|`[^`\n]*`|(?<!!)\[(?P<text>[^\[\]]*)\]\((?P<path>\.\./[^)#]*)#?(?P<anchor>[^)]*)\)",
    re.DOTALL | re.MULTILINE,
)


def setup(app: Sphinx) -> ExtensionMetadata:
    app.connect("source-read", _rewrite)
    return {"parallel_read_safe": True}


def _rewrite(app: Sphinx, page: str, source: list[str]) -> None:
    manual = Path(app.srcdir).resolve()

    def checked(found: re.Match[str]) -> str:
        text, path, anchor = found.group("text", "path", "anchor")
        if path is None:
            return found[0]
        target = ((manual / page).parent / path).resolve()
        if target.is_relative_to(manual):
            return found[0]
        if not target.exists():
            _LOG.warning("broken link: %s", path, location=page)
        elif anchor and not (target.is_file() and anchor in anchors(target.read_text())):
            _LOG.warning("broken anchor: %s#%s", path, anchor, location=page)
        return f"[{text}](path:{path})" if target.is_file() else text

    source[0] = _CODE_OR_LINK.sub(checked, source[0])
