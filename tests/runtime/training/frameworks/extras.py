"""JAX and TensorFlow are in ``.venv/extras``, which only the slow tier has. These give its packages to other processes."""

from __future__ import annotations

import os
import sys
import sysconfig
from pathlib import Path

from tests.warm.client import ROOT

EXTRAS = Path(sys.prefix) / "extras"
PACKAGES = Path(sysconfig.get_path("purelib", vars={"base": EXTRAS}))
TIMEOUT_S = 600


def with_extras(*folders: Path) -> dict[str, str]:
    """For ``environ`` of a cluster, ``env`` of a job on the fixture ``agent``, or a process; modules in ``folders`` are found too."""
    assert PACKAGES.is_dir(), f"'make test-slow' installs {EXTRAS}"
    return {"PYTHONPATH": os.pathsep.join(map(str, (ROOT, *folders, PACKAGES)))}
