"""Generates the reference pages from the code while the site is built.

In a page, ``<!-- generated: NAME -->`` and all that follows it is replaced by that reference.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

from sphinx.application import Sphinx
from sphinx.util.typing import ExtensionMetadata

from docs._sphinx.endpoints import endpoints
from docs._sphinx.programs import (
    causes,
    commands,
    hooks,
    job_fields,
    launcher,
    node_settings,
    obstacles,
)
from docs._sphinx.python import python

REFERENCES: dict[str, Callable[[], Iterator[str]]] = {
    "causes": causes,
    "commands": commands,
    "endpoints": endpoints,
    "hooks": hooks,
    "job-fields": job_fields,
    "launcher": launcher,
    "node-settings": node_settings,
    "obstacles": obstacles,
    "python": python,
}
_MARKER = re.compile(r"^<!-- generated: (\S+) -->$", re.MULTILINE)


def setup(app: Sphinx) -> ExtensionMetadata:
    app.connect("source-read", _generate, priority=100)
    return {"parallel_read_safe": True}


def reference(name: str) -> str:
    """One reference as Markdown."""
    return "\n\n".join(filter(None, REFERENCES[name]())) + "\n"


def _generate(app: Sphinx, page: str, source: list[str]) -> None:
    if marker := _MARKER.search(source[0]):
        source[0] = source[0][: marker.start()] + reference(marker[1])
        app.env.note_reread()
