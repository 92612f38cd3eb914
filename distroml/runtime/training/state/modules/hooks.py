"""Lists and removes the hooks of a model's layers and parameters."""

from __future__ import annotations

from typing import Any

from torch import nn

from distroml.runtime.training.torch_compat import MODULE_HOOKS, backward_hooks


def remove_hooks(model: nn.Module, first_hook: int) -> None:
    """Remove the layer and parameter hooks with ids from ``first_hook`` on, except for DistroML's own."""
    for _, table, key in hooks_of(model):
        if key >= first_hook:
            del table[key]


def hooks_of(model: nn.Module) -> list[tuple[str, dict[int, Any], int]]:
    """Return the hooks of layers and parameters that are not the runtime's, each as its owner's name, its table and its id."""
    layers, weights = model.named_modules(prefix="model"), model.named_parameters(prefix="model")
    tables = [
        (name, vars(layer).get(table_name)) for name, layer in layers for table_name in MODULE_HOOKS
    ]
    tables += [
        (name, backward_hooks(parameter))
        for name, parameter in weights
        if type(parameter) is nn.Parameter
    ]
    return [
        (name, table, key)
        for name, table in tables
        if table
        for key, hook in table.items()
        if not _is_ours(hook)
    ]


def _is_ours(hook: Any) -> bool:
    function = getattr(hook, "func", hook)
    return str(getattr(function, "__module__", "")).startswith("distroml.")
