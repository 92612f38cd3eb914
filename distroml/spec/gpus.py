"""What a specification may say of GPUs."""

from __future__ import annotations

import functools
import re
from typing import TYPE_CHECKING, Final

from distroml.errors import InvalidSpec, NotBuilt

if TYPE_CHECKING:
    from distroml.spec import JobSpec

VISIBLE_GPUS: Final = "CUDA_VISIBLE_DEVICES"
OTHER_KERNELS: Final = "set resources.deterministic_kernels to false"
"""The way out that a worker names when torch refuses a kernel, and by which the coordinator knows that error."""
NO_GPUS_ASKED: Final = (
    "This job asks for no GPU, so it may see none of the cluster's. Give each worker one with --gpus-per-worker 1, or "
    "say that it needs none with --gpus-per-worker 0."
)


def check_gpus(spec: JobSpec) -> None:
    """Refuse what is not built, what contradicts itself, and what would have no effect."""
    resources = spec.resources
    if (gpus := resources.gpus_per_worker) > 1:
        raise NotBuilt(
            f"resources.gpus_per_worker must be 0 or 1. For {gpus * resources.workers} GPUs, ask for as many "
            "resources.workers; distributed.strategy spreads a model over them.",
            field="resources.gpus_per_worker",
        )
    if resources.gpu_model and not _words(resources.gpu_model):
        raise InvalidSpec(
            f"resources.gpu_model must have a word of a model that 'distroml gpus' lists, not {resources.gpu_model!r}.",
            field="resources.gpu_model",
        )
    chosen = {
        "resources.gpu_model": bool(resources.gpu_model),
        "resources.deterministic_kernels": not resources.deterministic_kernels
        and spec.script is None,
    }
    for field, is_set in chosen.items():
        if is_set and spec.backend != "nccl":
            raise InvalidSpec(
                f"{field} is for jobs with GPUs; add --gpus-per-worker 1, or leave it out.",
                field=field,
            )
    # An adapter has always claimed its GPU among those that the variable names.
    if spec.names_gpus and (resources.gpu_model or (gpus and spec.script is not None)):
        field = "resources.gpu_model" if resources.gpu_model else "resources.gpus_per_worker"
        raise InvalidSpec(
            f"With {field} the cluster chooses the GPUs and sets {VISIBLE_GPUS}; leave that variable out.",
            field=field,
        )


def is_model(wanted: str, model: str) -> bool:
    """Whether ``model`` has all words of ``wanted``, in any case: an A100 is no A10."""
    return _words(wanted) <= _words(model)


@functools.lru_cache(maxsize=256)
def _words(text: str) -> frozenset[str]:
    return frozenset(re.findall(r"[^\W_]+", text.lower()))
