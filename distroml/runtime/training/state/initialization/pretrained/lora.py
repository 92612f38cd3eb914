"""Identifies the tensors that a LoRA adapter adds to a model, whether from PEFT or hand-written."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn

from distroml.runtime.training.state.initialization.pretrained.libraries import is_instance

MODEL = "peft.peft_model:PeftModel"
LAYER = "peft.tuners.tuners_utils:BaseTunerLayer"
LORA_LAYER = "peft.tuners.lora.layer:LoraLayer"
TUNER = "peft.tuners.tuners_utils:BaseTuner"
SAVED_COPY = "peft.utils.other:ModulesToSaveWrapper"
WRAPPED = {
    MODEL: "base_model",
    "peft.mixed_model:PeftMixedModel": "base_model",
    TUNER: "model",
    LAYER: "base_layer",
    SAVED_COPY: "original_module",
}
"""PEFT's wrapper classes, each with the name of the child that it wraps."""
INDEPENDENT = frozenset(
    {"LORA", "ADALORA", "IA3", "LOHA", "LOKR", "OFT", "BOFT", "VERA"}
    | {"PROMPT_TUNING", "PREFIX_TUNING", "P_TUNING"}
)
"""The PEFT methods whose initial values are known not to depend on the base weights."""
MAX_IN_WRAPPER = 12
"""The maximum number of tensors in a module that can still be a single LoRA layer."""


class ByHand(NamedTuple):
    """The tensor names of a hand-written LoRA layer, relative to that layer."""

    base: dict[str, str]
    """A mapping from the original layer's tensor names to their names in the LoRA layer."""
    added: list[str]


def by_hand(tensors: Mapping[str, Any]) -> ByHand | None:
    """Detect a hand-written LoRA layer: one weight, and two matrices whose product has its shape.

    The weight may be the module's own, that of a child of any name, or the original of a parametrization.
    """
    if len(tensors) > MAX_IN_WRAPPER or not all(isinstance(t, Tensor) for t in tensors.values()):
        return None
    matrices = [name for name, tensor in tensors.items() if tensor.dim() > 1]
    if len(matrices) != 3:
        return None
    fitting = [
        name
        for name in matrices
        if name.endswith(("weight", "parametrizations.weight.original"))
        and _is_product(tensors[name], *(tensors[other] for other in matrices if other != name))
    ]
    if not fitting:
        return None
    # Where the rank is as large as a side of the weight, shapes are ambiguous.
    weight = min(
        fitting,
        key=lambda tensor_name: (tensors[tensor_name].requires_grad, "lora" in tensor_name.lower()),
    )
    inner = weight.removesuffix("weight") if weight.endswith("weight") else ""
    base = {name.removeprefix(inner): name for name in tensors if inner and name.startswith(inner)}
    base["weight"] = weight
    # Any other vector, such as DoRA's magnitude, may have been computed from the random weight.
    added = [
        name
        for name, tensor in tensors.items()
        if name not in base.values()
        and (name in matrices or not tensor.dim() or name.endswith(".bias"))
    ]
    return ByHand(base, added)


def has_lora_name(name: str, value: Any) -> bool:
    """Return whether a value is a matrix whose name marks it as part of a LoRA adapter."""
    parts = name.lower().replace("_", ".").split(".")

    is_lora = any(part.startswith("lora") for part in parts) and "magnitude" not in parts
    return is_lora and isinstance(value, Tensor) and value.dim() > 1


def is_tuned(module: nn.Module) -> bool:
    """Return whether PEFT has wrapped a module or injected layers into it."""
    return is_instance(module, MODEL) or "peft_config" in vars(module)


def added_by_peft(modules: Mapping[str, nn.Module]) -> Iterator[str]:
    """Yield the name prefixes of the tensors that PEFT added to ``modules``, which are keyed by prefix."""
    for prefix, module in modules.items():
        if is_instance(module, LAYER):
            leaves = (*module.adapter_layer_names, *module.other_param_names)
            yield from (f"{prefix}{leaf}." for leaf in leaves)
        elif is_instance(module, MODEL):
            yield f"{prefix}prompt_encoder."
        elif is_instance(module, TUNER):
            yield f"{prefix}{module.prefix}"


def derived_from_base(model: nn.Module) -> str:
    """Return the PEFT setting that may make initial values depend on the base weights, or '' if there is none."""
    for module in model.modules():
        for config in module.peft_config.values() if is_tuned(module) else ():
            if config.peft_type.value not in INDEPENDENT:
                return f"peft_type={config.peft_type.value}"
            how = getattr(config, "init_lora_weights", True)
            is_dora = getattr(config, "use_dora", False)
            if how not in (
                (True, "gaussian") if is_dora else (True, False, "gaussian", "orthogonal")
            ):
                return f"init_lora_weights={how!r}"
            if getattr(config, "trainable_token_indices", None):
                return "trainable_token_indices"
            if getattr(config, "prompt_tuning_init", "RANDOM") != "RANDOM":
                return "prompt_tuning_init"
    return ""


def magnitudes(modules: Mapping[str, nn.Module]) -> Iterator[tuple[str, str, nn.Module]]:
    """Yield (magnitude name, base weight name, layer) for each DoRA magnitude, initially that weight's norm."""
    for prefix, module in modules.items():
        if is_instance(module, LORA_LAYER):
            for adapter, layer in module.lora_magnitude_vector.items():
                name = f"{prefix}lora_magnitude_vector.{adapter}.weight"
                yield name, f"{prefix}base_layer.weight", layer


def _is_product(weight: Tensor, factor: Tensor, other: Tensor) -> bool:
    rows, columns = weight.shape[0], math.prod(weight.shape[1:])
    return any(
        {factor.numel(), other.numel()} == {rank * rows, rank * columns}
        and rank in other.shape
        and rank <= max(rows, columns)
        for rank in factor.shape
    )
