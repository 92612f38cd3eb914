"""Runs a module of the tests in a process that has the stand-in."""

from __future__ import annotations

import os
import sys
import tempfile

from tests.standin import Host
from tests.warm.client import ROOT, TIMEOUT_S, fork


def run_on(host: Host, module: str, *arguments: str, **variables: str) -> str:
    """Run a module's ``main`` on ``host`` with ``arguments`` in ``sys.argv``, and return what it printed.

    The module has to flush its output.
    """
    command = [sys.executable, "-m", module, *arguments]
    with tempfile.TemporaryFile("w+") as output, open(os.devnull) as unused:
        environ = os.environ | host.environ(ROOT) | variables
        process = fork(command, unused.fileno(), output.fileno(), environ)
        try:
            process.wait(TIMEOUT_S)
        finally:
            process.kill()
        output.seek(0)
        printed = output.read()
    assert process.returncode == 0, printed
    return printed
