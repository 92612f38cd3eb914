"""``distroml run``: another spelling of ``distroml-run``."""

from __future__ import annotations

import os
import sys
from typing import Annotated, NoReturn

from cyclopts import Parameter

_LAUNCHER = "distroml.launcher"


def run(
    *words: Annotated[str, Parameter(name="OPTIONS SCRIPT ARGUMENTS", allow_leading_hyphen=True)],
) -> NoReturn:
    """Run a script on this host as torchrun does, and recover from failures. It is the same as distroml-run.

    Args:
        words: the command line of distroml-run; see 'distroml-run --help'.
    """
    # A new interpreter, since the ranks inherit the launcher's signals and streams.
    os.execv(sys.executable, [sys.executable, "-P", "-m", _LAUNCHER, *words])
