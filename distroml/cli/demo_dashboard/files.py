"""The demo's static files, which work from any folder of any web server."""

from __future__ import annotations

import gzip
from importlib import resources

from distroml.common.dashboard_files import BUILT, PAGE, POLICY, built_files

RECORDING = resources.files("distroml.cli.demo_dashboard") / "recording.json.gz"
_CHARSET = b'<meta charset="utf-8" />'


def demo_files() -> dict[str, bytes]:
    """Return the contents of the demo's files by path.

    The HTML page comes last, so that it is never written before the files that it loads.
    """
    files = built_files()
    page = _for_the_demo(files.pop(PAGE))
    return files | {
        "recording.json": gzip.decompress(RECORDING.read_bytes()),
        "LICENSES.md": (BUILT / "LICENSES.md").read_bytes(),
        PAGE: page,
    }


def _for_the_demo(page: bytes) -> bytes:
    """Add meta tags for the recording and the security policy to the dashboard's HTML page.

    The policy is embedded because an arbitrary web server will not send it as a header.
    """
    # Browsers accept frame-ancestors only in a header, and log an error for it in a meta tag.
    policy = "; ".join(
        rule for rule in POLICY.split("; ") if not rule.startswith("frame-ancestors")
    )
    added = (
        f'\n    <meta http-equiv="Content-Security-Policy" content="{policy}" />'
        '\n    <meta name="referrer" content="no-referrer" />'
        '\n    <meta name="distroml-recording" content="recording.json" />'
    )
    before, rest = page.split(_CHARSET)
    return before + _CHARSET + added.encode() + rest
