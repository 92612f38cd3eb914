"""Classes of libraries that DistroML does not depend on."""

from __future__ import annotations

import sys


def is_instance(value: object, kind: str) -> bool:
    """Whether it is of the class ``module:name``. Imports nothing: without the module there is no instance."""
    module, _, name = kind.partition(":")
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
