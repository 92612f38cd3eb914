"""Objects of installed packages, such as an augmentation or a running statistic, in which a script keeps state without knowing.

Their attributes are watched, and never written to: they may go together with memory that Python does not show.
"""

from __future__ import annotations

import functools
import sys

MAX_WATCHED = 2000
"""Attributes and elements in the libraries' objects of one root. A client of a service can lead to far more."""

_CARRIED_APART = (
    "accelerate datasets distroml fsspec huggingface_hub lightning lightning_fabric lightning_utilities numpy peft pyarrow "
    "pytorch_lightning safetensors tokenizers torch torchmetrics transformers trl"
)
_ONLY_REPORT = (
    "aim clearml codecarbon comet_ml dvclive loguru mlflow neptune psutil rich structlog swanlab tensorboard tensorboardX "
    "tqdm trackio wandb"
)
_UNWATCHED = frozenset((*_CARRIED_APART.split(), *_ONLY_REPORT.split(), *sys.stdlib_module_names))


def is_watched(kind: type) -> bool:
    """For a class that is not the script's own. An object with a ``state_dict`` has said what its state is."""
    package = str(kind.__module__).partition(".")[0]
    return package not in _UNWATCHED and not has_state_dict(kind)


def has_state_dict(kind: type) -> bool:
    """Loaders have one too, but their place in the data is carried apart."""
    return (
        hasattr(kind, "state_dict")
        and hasattr(kind, "load_state_dict")
        and not hasattr(kind, "__iter__")
    )


def is_cache(owner: object, name: str) -> bool:
    """Merely using an object fills these."""
    return "cache" in name or isinstance(
        getattr(type(owner), name, None), functools.cached_property
    )
