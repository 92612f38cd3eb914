"""Other people's programs that these tests run; ``make deploy-tools`` installs them."""

import os
import shutil
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
TOOLS = Path(sys.prefix) / "tools" / "bin"


def program(name, *folders):
    """The path of a program, which may also be in ``folders``; without it the test is skipped."""
    path = os.pathsep.join(map(str, (TOOLS, os.environ["PATH"], "/usr/sbin", *folders)))
    return shutil.which(name, path=path) or pytest.skip(
        f"{name} is not installed; see 'make deploy-tools'"
    )
