"""How ``transformers`` and ``peft`` initialize a module: not by a method of its own, but by one of the model around it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from torch import nn

from distroml.runtime.training.state.pretrained import hugging_face, lora
from distroml.runtime.training.state.pretrained.libraries import is_instance


def initialize(model: nn.Module, path: str) -> None:
    """Do to the module at ``path`` what these libraries do to it when they build it; nothing if it is not theirs."""
    module: Any = model
    owner: Any = None
    configs: dict[str, Any] = {}
    for leaf in (*filter(None, path.split(".")), None):
        if is_instance(module, hugging_face.MODEL):
            owner = module
        configs = vars(module).get("peft_config", configs)
        if leaf is None:
            break
        if is_instance(module, lora.LAYER) and leaf != "base_layer":
            owner = None  # it was added when the model had been initialized
        module = module.get_submodule(leaf)
    if is_instance(module, lora.LORA_LAYER):
        for name in module.r.keys() & configs.keys():
            how = getattr(configs[name], "init_lora_weights", False)
            if how in (True, "gaussian"):
                module.reset_lora_parameters(name, how)
    elif owner is not None:
        # It may look for the weight of an inner layer that has been wrapped since. That layer has had its turn.
        with suppress(AttributeError):
            owner._init_weights(module)
