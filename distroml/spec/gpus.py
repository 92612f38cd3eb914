"""Matching of GPU model names, and constants for a job's GPU settings."""

from __future__ import annotations

import functools
import re
from typing import Final

VISIBLE_GPUS: Final = "CUDA_VISIBLE_DEVICES"
OTHER_KERNELS: Final = "set resources.deterministic_kernels to false"
"""The advice that a worker adds when torch rejects a nondeterministic kernel.

The coordinator recognizes the error by this string.
"""
NO_GPUS_ASKED: Final = (
    "This job asks for no GPU, so it may see none of the cluster's. Give each worker one with --gpus-per-worker 1, or "
    "say that it needs none with --gpus-per-worker 0."
)


def is_model(wanted: str, model: str) -> bool:
    """Return whether the GPU name ``model`` contains every word of ``wanted``, ignoring case.

    Only whole words count, so "A10" does not match "A100".
    """
    return model_words(wanted) <= model_words(model)


@functools.lru_cache(maxsize=256)
def model_words(text: str) -> frozenset[str]:
    """Split a GPU model name into lower-case words."""
    return frozenset(re.findall(r"[^\W_]+", text.lower()))
