"""The demo's static files, which work from any folder of any web server."""

from __future__ import annotations

import gzip
from importlib import resources

from distroml.common.dashboard_files import BUILT, PAGE, POLICY, built_files

RECORDING = resources.files("distroml.cli.demo_dashboard") / "recording.json.gz"
_CHARSET = b'<meta charset="utf-8" />'


def demo_files() -> dict[str, bytes]:
    """By their paths, the page last: it must not appear before what it loads."""
    files = built_files()
    page = _for_the_demo(files.pop(PAGE))
    return files | {
        "recording.json": gzip.decompress(RECORDING.read_bytes()),
        "LICENSES.md": (BUILT / "LICENSES.md").read_bytes(),
        PAGE: page,
    }


def _for_the_demo(page: bytes) -> bytes:
    """It names the recording, and brings its own policy, since any server may send it."""
    # Browsers take this rule from a header only, and log an error for it elsewhere.
    policy = "; ".join(one for one in POLICY.split("; ") if not one.startswith("frame-ancestors"))
    added = (
        f'\n    <meta http-equiv="Content-Security-Policy" content="{policy}" />'
        '\n    <meta name="referrer" content="no-referrer" />'
        '\n    <meta name="distroml-recording" content="recording.json" />'
    )
    before, rest = page.split(_CHARSET)
    return before + _CHARSET + added.encode() + rest
