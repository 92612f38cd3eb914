"""``DISTROML_TORCHRUN=1``: ``distroml-run`` stands in for torchrun, where the word cannot be changed.

The package installs ``distroml_torchrun.pth``, which runs ``hook`` when Python starts, but only if the variable is set.
"""

import sys
from typing import Final

VARIABLE: Final = "DISTROML_TORCHRUN"
LAUNCHER: Final = (sys.executable, "-P", "-m", "distroml.launcher")
"""The command that starts ``distroml-run`` with this interpreter, whatever the working directory holds."""
