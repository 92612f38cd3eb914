"""Files of pretrained weights, in the forms that people have them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from tests.runtime.training.generated.job import Job
from tests.runtime.training.generated.models import network

Weights = dict[str, Tensor]


def pretrained(job: Job) -> Weights:
    """What the job's file holds, by the model's names."""
    weights = network(job, salt="pretrained ", compiles=False).state_dict()
    if job.file == "half":
        weights = {n: w.bfloat16() if w.is_floating_point() else w for n, w in weights.items()}
    if job.file in ("safetensors", "folder") and "tied" in job.traits:
        del weights["head.weight"]
    return {name: one.clone() for name, one in weights.items()}


def _safetensors(weights: Weights, directory: Path) -> Path:
    save_file(weights, path := directory / "model.safetensors")
    return path


def _pickled(weights: Weights, directory: Path) -> Path:
    torch.save(weights, path := directory / "model.pt")
    return path


def _folder(weights: Weights, directory: Path) -> Path:
    places = {
        name: f"model-{at % 2 + 1:05}-of-00002.safetensors" for at, name in enumerate(weights)
    }
    for file in set(places.values()):
        save_file({n: one for n, one in weights.items() if places[n] == file}, directory / file)
    (directory / "model.safetensors.index.json").write_text(json.dumps({"weight_map": places}))
    return directory


FILES: dict[str, Callable[[Weights, Path], Path]] = {
    "safetensors": _safetensors,
    "half": _safetensors,
    "pickled": _pickled,
    "folder": _folder,
}
