"""The dashboard's built files and their security policy, for a node and for ``distroml dashboard --demo``."""

from __future__ import annotations

from importlib import resources
from pathlib import PurePath

PAGE = "index.html"
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)
"""Nothing inline, nothing from elsewhere, and no string ever becomes markup.

'self' does not let in what a job has written: that is served as bytes, with ``nosniff``. ``data:`` is for the thumbnails of
samples; an image from there can neither run nor fetch anything.
"""
CONTENT_TYPES = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
}
BUILT = resources.files("distroml") / "http" / "dashboard"


def built_files() -> dict[str, bytes]:
    """The page and all that it loads, by their paths relative to it."""
    static = (
        one for one in (BUILT / "static").iterdir() if PurePath(one.name).suffix in CONTENT_TYPES
    )
    return {PAGE: (BUILT / PAGE).read_bytes()} | {
        f"static/{one.name}": one.read_bytes() for one in static
    }
