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
"""The Content-Security-Policy: no inline code, no other origins, and no conversion of strings to markup.

'self' does not admit files that a job wrote, because those are served as raw bytes with ``nosniff``. ``data:`` is for
thumbnails of samples; such an image can neither run code nor fetch anything.
"""
CONTENT_TYPES = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
}
BUILT = resources.files("distroml") / "http" / "dashboard"


def built_files() -> dict[str, bytes]:
    """Return the contents of the dashboard's page and static assets, keyed by relative path."""
    static = (
        file for file in (BUILT / "static").iterdir() if PurePath(file.name).suffix in CONTENT_TYPES
    )
    return {PAGE: (BUILT / PAGE).read_bytes()} | {
        f"static/{file.name}": file.read_bytes() for file in static
    }
