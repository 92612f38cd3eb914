"""The HTML file of a report, which holds its script, styles and data, and may load nothing else.

``make dashboard`` builds the script and the styles from ``dashboard/`` of the repository.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Sequence
from importlib import resources
from typing import Final

from distroml.cli.report.page.contents import runs_of
from distroml.cli.report.record.format import Record

BUILT: Final = resources.files("distroml.cli.report.page") / "built"
_ENDS_SCRIPT: Final = re.compile(r"<(?=/script|!--)", re.IGNORECASE)
_POLICY: Final = (
    "default-src 'none'; script-src {script}; style-src {style}; img-src data:; base-uri 'none'; "
    "form-action 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
_PAGE: Final = """<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8" />
<meta http-equiv="Content-Security-Policy" content="{policy}" />
<meta name="referrer" content="no-referrer" />
<meta name="viewport" content="width=device-width, initial-scale=1" />
<meta name="color-scheme" content="light dark" />
<title>DistroML report</title>
<link rel="icon" href="data:," />
<style>{style}</style>
</head>
<body>
<div id="root"><noscript>This report needs JavaScript.</noscript></div>
<script type="application/json" id="contents">{contents}</script>
<script type="module">{script}</script>
</body>
</html>
"""


def page_of(records: Sequence[Record]) -> bytes:
    """Return the report on one run, or on the runs that continued one state, oldest first."""
    # The bundle has these only in literals, where the escape means the same.
    script, style = _ENDS_SCRIPT.sub(r"\\x3C", _built("report.js")), _built("report.css")
    contents = {"runs": runs_of(records), "licenses": _built("LICENSES.md")}
    # ASCII without "<" can end no element, whatever the job has printed.
    inert = json.dumps(contents, separators=(",", ":")).replace("<", r"\u003c")
    policy = _POLICY.format(script=_source(script), style=_source(style))
    return _PAGE.format(policy=policy, style=style, contents=inert, script=script).encode()


def _built(name: str) -> str:
    return (BUILT / name).read_text(encoding="utf-8").strip()


def _source(text: str) -> str:
    """Return the expression by which a Content-Security-Policy admits this inline script or style."""
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
