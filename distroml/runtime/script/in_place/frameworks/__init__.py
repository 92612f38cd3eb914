"""The frameworks that recover in place, each with the versions that were tried. One folder for each; ``shared`` serves them all.

Their support relies on private methods, so with any other version a script restarts after a failure.
"""

from __future__ import annotations

import importlib
import sys
from typing import NamedTuple


class Framework(NamedTuple):
    """A row of the table."""

    module: str
    """Once a script has imported it, the support is installed."""
    support: str
    """A folder here. Its ``install`` is called with the package of ``module``."""
    tried: dict[str, tuple[str, ...]]
    """By package, the minor releases that the tests have run with. Only packages that the script has imported count."""

    def install(self) -> None:
        importlib.import_module(f"{__name__}.{self.support}").install(
            self.module.rpartition(".")[0]
        )

    def why_untried(self, *unused: str) -> str | None:
        """Which of the imported packages, but for the ``unused``, has a version that was not tried; None if none has."""
        for package, releases in self.tried.items():
            if package in unused or package not in sys.modules:
                continue
            found = str(getattr(sys.modules.get(package), "__version__", "of unknown version"))
            if ".".join(found.split(".")[:2]) not in releases:
                return f"{package} {found} was not tried; use {' or '.join(releases)}"
        return None


TRAINER = Framework(
    "transformers.trainer",
    "trainer",
    {"transformers": ("5.27",), "accelerate": ("1.16",), "trl": ("1.20",), "peft": ("0.22",)},
)
LIGHTNING = Framework("lightning.pytorch.trainer", "lightning", {"lightning": ("2.6",)})
PYTORCH_LIGHTNING = Framework(
    "pytorch_lightning.trainer", "lightning", {"pytorch_lightning": ("2.6",)}
)
ACCELERATE = Framework("accelerate.accelerator", "accelerate", {"accelerate": ("1.16",)})
FRAMEWORKS = (TRAINER, LIGHTNING, PYTORCH_LIGHTNING, ACCELERATE)
