"""Tells the major versions of Transformers apart."""

from importlib.util import find_spec

CONVERSIONS = "transformers.conversion_mapping"


def is_version_4() -> bool:
    """Return whether Transformers predates version 5, which changed loading, initialization and tying."""
    return find_spec(CONVERSIONS) is None
