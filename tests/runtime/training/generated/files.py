"""Files of pretrained weights, in the forms that people have them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import Tensor

from tests.runtime.training.generated.job import Job
from tests.runtime.training.generated.layers import WIDTH
from tests.runtime.training.generated.models import network

Weights = dict[str, Tensor]


def pretrained(job: Job) -> Weights:
    """What the job's file holds, by the model's names."""
    weights = network(job, salt="pretrained ", compiles=False).state_dict()
    if job.file == "half":
        weights = {n: w.bfloat16() if w.is_floating_point() else w for n, w in weights.items()}
    if job.file in ("safetensors", "folder") and "tied" in job.traits:
        del weights["head.weight"]
    if job.file in ("no_head", "other_head"):
        weights = {name: one for name, one in weights.items() if not name.startswith("head.")}
    if job.file == "base":
        weights = {name: one for name, one in weights.items() if ".lora_" not in name}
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


def _of_a_trainer(weights: Weights, directory: Path) -> Path:
    wrapped = {f"module.{name}": one for name, one in weights.items()}
    return _pickled({"epoch": 3, "state_dict": wrapped}, directory)


def _with_other_head(weights: Weights, directory: Path) -> Path:
    head = {"head.weight": torch.ones(3, WIDTH), "head.bias": torch.ones(3)}
    return _safetensors(weights | head, directory)


def _without_lora(weights: Weights, directory: Path) -> Path:
    return _safetensors({n.replace(".base_layer", ""): w for n, w in weights.items()}, directory)


FILES: dict[str, Callable[[Weights, Path], Path]] = {
    "safetensors": _safetensors,
    "half": _safetensors,
    "pickled": _pickled,
    "folder": _folder,
    "of_a_trainer": _of_a_trainer,
    "no_head": _safetensors,
    "other_head": _with_other_head,
    "base": _without_lora,
}
