"""Takes the options of ``schemathesis run``, such as ``--max-examples 200 --seed 7``."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path

from tests.http.conformance.run import run

with tempfile.TemporaryDirectory(prefix="distroml-conformance-") as directory:
    found = asyncio.run(run(Path(directory), *sys.argv[1:]))
print(*sorted(found.answers), found.report, *found.complaints, sep="\n")
sys.exit(found.exit_code or bool(found.complaints))
