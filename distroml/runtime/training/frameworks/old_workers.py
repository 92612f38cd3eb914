"""Keeps a worker of 0.4.0 or earlier from running this version's frameworks, after an installation over its node.

A worker imports a framework only when a job needs it. That may fail beside the older modules that it has loaded, and such
a node would fail the job for it. Later nodes protect their jobs themselves (``distroml.node.installation``).
"""

from __future__ import annotations

import sys
import time
from typing import Final

import distroml

UNPROTECTED_VERSIONS: Final = ("0.1.0", "0.4.0")
WAIT_S: Final = 600.0
"""The longest wait. Normally the node's shutdown ends the worker first, which costs its job no restart."""


def wait_for_restart() -> None:
    """Wait for the node's restart if this process is a worker of an unprotected version."""
    is_worker = "distroml.runtime.worker.entry" in sys.modules
    if is_worker and distroml.__version__ in UNPROTECTED_VERSIONS:
        message = "distroml: another version was installed over this node; the job waits for the node's restart"
        print(message, file=sys.stderr, flush=True)
        time.sleep(WAIT_S)
