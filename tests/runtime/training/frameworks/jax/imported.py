"""What the process imports from which these tests fork theirs. JAX starts its threads only when it first computes."""

from __future__ import annotations

import os
import sys

import flax.linen
import flax.nnx  # noqa: F401
import jax
import optax  # noqa: F401
import pytest

OPTIONS = {
    "JAX_COMPILATION_CACHE_DIR": str,
    "JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS": float,
    "JAX_DISABLE_MOST_OPTIMIZATIONS": bool,
    "JAX_LOG_COMPILES": bool,
}
"""Variables that JAX reads when it is imported, which is before a test sets them."""


def follow_environment() -> None:
    for name, kind in OPTIONS.items():
        if name in os.environ:
            jax.config.update(name.lower(), kind(os.environ[name]))


def main() -> None:
    """``FILE``: runs its tests."""
    follow_environment()
    assert pytest.main(["-q", "--noconftest", "-p", "no:cacheprovider", *sys.argv[1:]]) == 0
