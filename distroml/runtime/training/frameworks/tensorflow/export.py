"""Exports a checkpoint as the ``.keras`` file that ``model.save`` would write after ``model.fit``."""

from __future__ import annotations

import importlib
import json
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import keras
from safetensors import safe_open

from distroml.errors import InvalidRequest
from distroml.runtime.control.worker_side.error_text import clip
from distroml.runtime.training.frameworks.arrays.engine import DESCRIPTION_VALUE, Arrays
from distroml.runtime.training.frameworks.arrays.names import own_name
from distroml.runtime.training.frameworks.tensorflow import architecture
from distroml.spec.frameworks.exports import Export

MAX_REASON_BYTES = 300
_MODULE = re.compile(r'"module": "([\w.]+)"')


def export(request: Export) -> None:
    with safe_open(request.weights, "numpy") as file:
        description = json.loads(file.metadata()["values"])["user"].get(DESCRIPTION_VALUE)
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - it is no dict
    if not description:
        raise _cannot("Keras cannot save this model; the beginning of the job's log says why.")
    try:
        described = architecture.read(description)
    except architecture.NotSavable as problem:
        raise _cannot(str(problem)) from None
    model = _model_of(described, str(request.spec.entrypoint).partition(":")[0])
    slots = {
        own_name(name): tensor for name, tensor in tensors.items() if name.startswith("optimizer.")
    }
    weights = {own_name(name): tensor for name, tensor in tensors.items() if "." not in name}
    _assign(model.weights, described.weights, weights, "weights")
    if not model.compiled:
        raise _cannot(
            f"{type(model).__name__} overrides compile, and so needs compile_from_config."
        )
    _assign(model.optimizer.variables, described.slots, slots, "optimizer")
    model.optimizer.finalize_variable_values(model.trainable_weights)  # the averages of use_ema
    model.save(request.output)


def _model_of(described: architecture.Architecture, module: str) -> keras.Model:
    """Rebuild the model, importing the job's code only if necessary and only from the current directory."""
    try:
        return architecture.rebuild(described, {})
    except (TypeError, ValueError) as error:
        failure: Exception = error
    path = Path(*module.split("."))
    if path.with_suffix(".py").is_file() or (path / "__init__.py").is_file():
        try:
            return architecture.rebuild(described, _custom_objects(module, described.config))
        except (TypeError, ValueError, ImportError) as error:
            failure = error
    reason = clip(
        " ".join(str(failure).rpartition("Exception encountered:")[2].split()), MAX_REASON_BYTES
    )
    raise _cannot(
        f"Keras cannot build the model from its config. Classes and functions of your own are looked for in {path}.py, so export "
        f"in the folder of the job's code. Keras said: {reason}"
    )


def _custom_objects(module: str, config: str) -> dict[str, Any]:
    """Return the callables of the job's module and of the loaded modules that the config refers to."""
    sys.path.insert(0, str(Path.cwd()))
    try:
        entry = importlib.import_module(module)
    finally:
        del sys.path[0]
    names = {
        name
        for name in _MODULE.findall(config)
        if name.partition(".")[0] not in ("keras", "builtins")
    }
    modules = [entry, *(sys.modules[name] for name in sorted(names) if name in sys.modules)]
    return {
        name: value for found in modules for name, value in vars(found).items() if callable(value)
    }


def _assign(
    variables: Sequence[keras.Variable], names: Sequence[str], values: Arrays, what: str
) -> None:
    """Assign saved values to variables by position, as Keras does, since a rebuilt model's paths may differ."""
    if [tuple(variable.shape) for variable in variables] != [values[name].shape for name in names]:
        raise _cannot(
            f"the model that Keras builds from its config differs in its {what}. Layers and models of your own need get_config and "
            "build, and the code must be the job's."
        )
    for variable, name in zip(variables, names, strict=True):
        variable.assign(values[name])


def _cannot(why: str) -> InvalidRequest:
    return InvalidRequest(
        f"No .keras file can be written: {why} FILE.safetensors has the plain weights.",
        field="--output",
    )
