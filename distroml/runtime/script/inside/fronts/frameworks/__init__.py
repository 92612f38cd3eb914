"""Framework integrations for recovery in place: one folder each, with common code in ``shared``.

The integrations rely on private methods. They probe for those (``inside.probing``) rather than check version numbers.
"""

from __future__ import annotations

import importlib
from typing import NamedTuple


class Framework(NamedTuple):
    """A supported framework and the module that integrates it."""

    module: str
    """The framework module whose import triggers the installation."""
    support: str
    """The integration's module in this package. Its ``install`` is called with the package of ``module``."""

    def install(self) -> None:
        importlib.import_module(f"{__name__}.{self.support}").install(
            self.module.rpartition(".")[0]
        )


FRAMEWORKS = (
    Framework("transformers.training_args", "trainer.arguments"),
    Framework("transformers.trainer", "trainer"),
    Framework("lightning.pytorch.trainer", "lightning"),
    Framework("pytorch_lightning.trainer", "lightning"),
    Framework("accelerate.accelerator", "accelerate"),
    Framework("torchtitan.distributed.utils", "torchtitan"),
)
