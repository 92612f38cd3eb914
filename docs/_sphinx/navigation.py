"""Derives the site's navigation from the pages, so that none of them needs a toctree.

Each section of ``index.md`` is a group of the pages that it links. A page ``NAME.md`` is the parent
of the other pages in the directory ``NAME``, in the order in which it links them.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from pathlib import Path

from sphinx.application import Sphinx
from sphinx.util.typing import ExtensionMetadata


def setup(app: Sphinx) -> ExtensionMetadata:
    app.connect("source-read", _add_toctrees)
    return {"parallel_read_safe": True}


def _add_toctrees(app: Sphinx, page: str, source: list[str]) -> None:
    index = app.config.root_doc
    text = Path(app.env.doc2path(index)).read_text()
    pages = app.env.found_docs
    if page == index:
        for section in text.split("\n## ")[1:]:
            group = [one for one in _linked(index, section) if one in pages]
            source[0] += _toctree(group, caption=section.partition("\n")[0])
        return
    below = {one for one in pages if posixpath.dirname(one) == page} - {*_linked(index, text)}
    linked = [one for one in _linked(page, source[0]) if one in below]
    if below:
        source[0] += _toctree([*linked, *sorted(below - {*linked})])


def _linked(page: str, text: str) -> list[str]:
    """The pages that are linked as a whole, each once."""
    directory = posixpath.dirname(page)
    paths = re.findall(r"\]\(([^)#]+)\.md\)", text)
    return list(dict.fromkeys(posixpath.normpath(posixpath.join(directory, one)) for one in paths))


def _toctree(pages: Iterable[str], caption: str = "") -> str:
    options = [":hidden:", f":caption: {caption}"] if caption else [":hidden:"]
    return "\n".join(["\n", "```{toctree}", *options, "", *(f"/{one}" for one in pages), "```\n"])
