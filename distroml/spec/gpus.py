"""What a specification may say of GPUs."""

from __future__ import annotations

import functools
import re
from typing import Final

VISIBLE_GPUS: Final = "CUDA_VISIBLE_DEVICES"
OTHER_KERNELS: Final = "set resources.deterministic_kernels to false"
"""The way out that a worker names when torch refuses a kernel, and by which the coordinator knows that error."""
NO_GPUS_ASKED: Final = (
    "This job asks for no GPU, so it may see none of the cluster's. Give each worker one with --gpus-per-worker 1, or "
    "say that it needs none with --gpus-per-worker 0."
)


def is_model(wanted: str, model: str) -> bool:
    """Whether ``model`` has all words of ``wanted``, in any case: an A100 is no A10."""
    return model_words(wanted) <= model_words(model)


@functools.lru_cache(maxsize=256)
def model_words(text: str) -> frozenset[str]:
    return frozenset(re.findall(r"[^\W_]+", text.lower()))
