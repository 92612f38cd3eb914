"""Exports a job's model as an Orbax checkpoint of Linen variables, NNX state or a pytree's arrays."""

from __future__ import annotations

import json
from typing import Any

import orbax.checkpoint
from safetensors import safe_open

from distroml.runtime.training.frameworks.arrays.engine import DESCRIPTION_VALUE
from distroml.runtime.training.frameworks.arrays.names import own_name
from distroml.runtime.training.frameworks.jax.names import LINEN, path_of
from distroml.spec.frameworks.exports import Export


def export(request: Export) -> None:
    tree: dict[str, Any] = {}
    with safe_open(request.weights, "numpy") as file:
        is_linen = json.loads(file.metadata()["values"])["user"][DESCRIPTION_VALUE] == LINEN
        for stored in file.keys():  # noqa: SIM118 - it is no dict
            path = path_of(own_name(stored))
            *parents, leaf = path if is_linen else path[1:] or path
            level = tree
            for key in parents:
                level = level.setdefault(key, {})
            level[leaf] = file.get_tensor(stored)
    with orbax.checkpoint.StandardCheckpointer() as checkpointer:
        checkpointer.save(request.output.absolute(), tree)
