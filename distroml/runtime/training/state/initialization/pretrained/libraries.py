"""Instance checks against classes of optional libraries."""

from __future__ import annotations

import sys


def is_instance(value: object, kind: str) -> bool:
    """Return whether ``value`` is an instance of the class ``module:name``, without importing the module."""
    module, _, name = kind.partition(":")
    return isinstance(value, getattr(sys.modules.get(module), name, ()))
