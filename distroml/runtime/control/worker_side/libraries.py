"""Classifies source files as library code or user code.

When in doubt, a file counts as user code, which is monitored more closely. So does an editable install, unless it is a
known library. The hooks in a script's process load this file by path, so it must run on Python 3.8 and import nothing
from DistroML.
"""

from __future__ import annotations

import functools
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import pathlib
    import zipfile

MAX_CACHED_FILES = 16_384

_STANDARD = os.path.dirname(os.__file__) + os.sep
_SITES = tuple(f"{os.sep}{name}{os.sep}" for name in ("site-packages", "dist-packages"))
_KNOWN = {
    "accelerate": "accelerator.py",
    "datasets": "arrow_dataset.py",
    "deepspeed": "runtime/engine.py",
    "diffusers": "pipelines/pipeline_utils.py",
    "huggingface_hub": "hf_api.py",
    "jax": "_src/core.py",
    "lightning": "fabric/fabric.py",
    "lightning_fabric": "fabric.py",
    "numpy": "ma/core.py",
    "pandas": "core/frame.py",
    "peft": "peft_model.py",
    "pytorch_lightning": "trainer/trainer.py",
    "sentence_transformers": "__init__.py",
    "torch": "_tensor.py",
    "torchdata": "stateful_dataloader/__init__.py",
    "torchmetrics": "metric.py",
    "torchvision": "extension.py",
    "tqdm": "std.py",
    "transformers": "modeling_utils.py",
    "trl": "trainer/sft_trainer.py",
    "wandb": "sdk/wandb_run.py",
}
"""The packages that count as libraries even when they run from a source checkout.

Each maps to a file that distinguishes it from a user's package of the same name.
"""


def is_standard(path: str) -> bool:
    """Return whether a file is part of Python."""
    return path.startswith((_STANDARD, "<frozen ")) and not any(site in path for site in _SITES)


def is_in_environment(path: str) -> bool:
    """Return whether a path is in the standard library or a ``site-packages``, without any I/O.

    Scripts store no data there.
    """
    return path.startswith((_STANDARD, "<frozen ")) or any(site in path for site in _SITES)


@functools.lru_cache(MAX_CACHED_FILES)
def is_library(path: str) -> bool:
    """Return whether a source file is library code.

    Library code is in the standard library or ``site-packages``, was installed elsewhere by pip, or belongs to a known
    library's source checkout.
    """
    if is_in_environment(path):
        return True
    try:
        roots = {os.path.abspath(entry) for entry in sys.path if isinstance(entry, str)}
        folder, name = os.path.split(os.path.abspath(path))
    except OSError:  # the current directory is gone
        return False
    while name:
        if folder in roots and name in _installed_in(folder):
            return True
        if name in _KNOWN and _is_known_package(folder, name):
            return True
        folder, name = os.path.split(folder)
    return False


@functools.lru_cache(None)
def _is_known_package(folder: str, name: str) -> bool:
    try:
        return (_opened(folder) / name / _KNOWN[name]).exists()
    except Exception:  # an archive may be damaged in any way
        return False


@functools.lru_cache(None)
def _installed_in(root: str) -> frozenset[str]:
    """Return the top-level files and folders that installers have recorded in a folder or archive, as with ``--target``."""
    try:
        if os.path.isdir(root) and not any(
            name.endswith(".dist-info") for name in os.listdir(root)
        ):
            return frozenset()  # the usual case, which need not import pathlib
        records = [
            entry / "RECORD"
            for entry in _opened(root).iterdir()
            if entry.name.endswith(".dist-info")
        ]
        lines = b"\n".join(
            record.read_bytes() for record in records if record.exists()
        ).splitlines()
    except Exception:
        return frozenset()
    return frozenset(
        map(os.fsdecode, {line.partition(b",")[0].partition(b"/")[0] for line in lines})
    )


def _opened(root: str) -> pathlib.Path | zipfile.Path:
    if os.path.isdir(root):
        import pathlib

        return pathlib.Path(root)
    import zipfile

    return zipfile.Path(root)
