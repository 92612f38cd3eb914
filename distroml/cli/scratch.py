"""Temporary folders for a drill's nodes, removed together with the processes that use them."""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from pathlib import Path

from distroml.common.host.marked_processes import kill_marked

MARK = "SCRATCH_OF_DISTROML"
"""The environment variable that marks a process with its scratch folder.

It does not start with ``DISTROML_``, because nodes would treat it as a setting.
"""
MAX_PARENT_BYTES = 50
"""Maximum length of the parent path. A longer one would make a node's Unix socket paths too long."""
TIMEOUT_S = 10.0
POLL_S = 0.05


def make() -> Path:
    """Create a private folder in the temporary directory, or in ``/tmp`` if that path is too long."""
    parent = os.path.realpath(tempfile.gettempdir())
    fits = len(os.fsencode(parent)) <= MAX_PARENT_BYTES
    return Path(tempfile.mkdtemp(prefix="distroml-drill-", dir=parent if fits else "/tmp"))


def remove(folder: Path) -> None:
    """Kill the processes marked with ``folder``, and delete the folder.

    Both are repeated for up to ``TIMEOUT_S``, since a process may fork or write while it is being killed.
    """
    deadline_s = time.monotonic() + TIMEOUT_S
    while (kill_marked(folder, MARK) or folder.exists()) and time.monotonic() < deadline_s:
        time.sleep(POLL_S)
        shutil.rmtree(folder, ignore_errors=True)
