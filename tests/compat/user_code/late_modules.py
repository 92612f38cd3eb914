"""Begins as a script or a worker, and then imports the rest from the version in the folder that it is given."""

import importlib
import inspect
import re
import sys
from pathlib import Path

role, installed = sys.argv[1:]
TRAINING = "distroml.runtime.training"


def install():
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] == "distroml" and hasattr(module, "__path__"):
            module.__path__[:] = [str(Path(installed, *name.split(".")))]


if role == "worker":
    importlib.import_module("distroml.runtime.worker.forkserver").preload()
    install()
    for name in ("huggingface.adapter", "huggingface.export", "arrays.traces"):
        importlib.import_module(f"{TRAINING}.frameworks.{name}")
else:
    from distroml import CheckpointManager  # noqa: F401

    install()
    known = vars(sys.modules[f"{TRAINING}.torch_compat"])
    for name in ("gloo", "nccl"):  # their collectives need several ranks, or GPUs
        backend = importlib.import_module(f"{TRAINING}.communication.backends.{name}")
        used = set(re.findall(r"torch_compat\.(\w+)", inspect.getsource(backend)))
        assert used <= known.keys(), used - known.keys()
