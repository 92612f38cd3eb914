"""Reproduces the weight initialization of ``transformers`` and ``peft``, which the parent model performs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

from torch import nn

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.initialization.pretrained import hugging_face, lora
from distroml.runtime.training.state.initialization.pretrained.libraries import is_instance

_ancestors: ContextVar[tuple[nn.Module, ...]] = ContextVar("around", default=())
"""The modules from the root down to the one being initialized. ``init_module`` receives only one at a time."""


@contextmanager
def initializing(model: nn.Module, path: str) -> Iterator[None]:
    """Make the ancestors of the module at ``path`` available to ``initialize`` within the context."""
    modules = [model]
    for leaf in filter(None, path.split(".")):
        modules.append(modules[-1].get_submodule(leaf))
    token = _ancestors.set(tuple(modules))
    try:
        yield
    finally:
        _ancestors.reset(token)


def initialize(module: Any) -> None:
    """Initialize a module as ``transformers`` or ``peft`` would, if it belongs to one of their models."""
    around = _ancestors.get()
    if module not in around or not arithmetic_flags.initializes_like_libraries():
        return
    owner: Any = None
    configs: dict[str, Any] = {}
    outer: Any = None
    for ancestor in around[: around.index(module) + 1]:
        if is_instance(ancestor, hugging_face.MODEL):
            owner = ancestor
        elif is_instance(outer, lora.LAYER) and ancestor is not outer.base_layer:
            owner = None  # it was added when the model had been initialized
        configs, outer = vars(ancestor).get("peft_config", configs), ancestor
    if is_instance(module, lora.LORA_LAYER):
        for name in module.r.keys() & configs.keys():
            how = getattr(configs[name], "init_lora_weights", False)
            if how in (True, "gaussian"):
                module.reset_lora_parameters(name, how)
    elif owner is not None:
        # The initializer may look for the weight of an inner layer that has since been wrapped. That layer is
        # initialized separately.
        with suppress(AttributeError):
            owner._init_weights(module)
