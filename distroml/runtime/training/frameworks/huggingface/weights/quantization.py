"""Selects and quantizes the frozen layers of a LoRA adapter's base model."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec
import transformers
from torch import Tensor, nn

from distroml.errors import InvalidSpec
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.frameworks.huggingface.weights.frozen_base import name_in_base
from distroml.runtime.training.frameworks.huggingface.weights.quantized_layers import (
    CHECKSUM,
    EightBitLinear,
    FourBitLinear,
    QuantizedLinear,
)
from distroml.runtime.training.frameworks.huggingface.weights.source import refusal
from distroml.runtime.training.state.initialization.pretrained.hugging_face import like
from distroml.runtime.training.state.initialization.pretrained.outline import Outline
from distroml.runtime.training.state.initialization.pretrained.placing import Placed, placed
from distroml.spec import JobSpec
from distroml.spec.frameworks.fine_tunes.fields import refuse
from distroml.spec.frameworks.fine_tunes.model_checks import (
    QUANTIZATION,
    QUANTIZED_FORM,
    check_quantized_training,
)
from distroml.spec.frameworks.huggingface_section import HuggingFace

CONFIG_FILE: Final = "base/quantization_config.json"
"""The job file with the ``BitsAndBytesConfig`` that makes ``from_pretrained`` reproduce the job's base."""


def config_for(spec: JobSpec, section: HuggingFace, stored: Mapping[str, Any] | None) -> Any:
    """Return the job's ``BitsAndBytesConfig``, or None if its base is not quantized.

    Args:
        stored: the ``quantization_config`` of the model's config.json.

    Raises:
        InvalidSpec: the model is stored in a way that the job cannot train on, or bitsandbytes is missing.
    """
    requested = section.quantization_config
    if stored:
        if not (stored.get("load_in_4bit") or stored.get("load_in_8bit")):
            raise refusal(
                section,
                f"is quantized with {stored.get('quant_method')}, and only bitsandbytes is supported; name the model that it "
                "was made from",
            )
        check_quantized_training(spec, section)
    if requested is None:
        return parse_config(stored) if stored else None
    config = parse_config(json.loads(msgspec.json.encode(requested)))  # it insists on lists
    if not stored:
        return config
    own = parse_config(stored)
    for name in QUANTIZED_FORM:
        if getattr(config, name) not in (None, getattr(own, name)):
            refuse(
                f"{QUANTIZATION}.{name}",
                f"must be {getattr(own, name)}, as {section.model} is stored. Such a model needs no {QUANTIZATION}",
            )
    return config


def parse_config(values: Mapping[str, Any]) -> Any:
    """Return these values as a ``BitsAndBytesConfig``. Raises InvalidSpec if bitsandbytes is missing."""
    if find_spec("bitsandbytes") is None:
        raise InvalidSpec(
            "A quantized base needs bitsandbytes, which this machine lacks: pip install bitsandbytes.",
            field=QUANTIZATION,
        )
    return transformers.BitsAndBytesConfig.from_dict(dict(values))


def chosen_by_transformers(scratch_model: Any, config: Any) -> list[str]:
    """Return the layers that ``from_pretrained`` would quantize, by letting it convert a model of the meta device.

    Raises:
        InvalidSpec: a module that is to be skipped does not exist.
    """
    import bitsandbytes
    from transformers.quantizers import AutoHfQuantizer

    names = [name for name, _ in scratch_model.named_modules()]
    for skipped in config.llm_int8_skip_modules or ():
        if not any(f".{skipped}." in f".{name}." for name in names):
            refuse(f"{QUANTIZATION}.llm_int8_skip_modules", f"has '{skipped}', which is no module")
    AutoHfQuantizer.from_config(config, pre_quantized=False).preprocess_model(
        scratch_model, device_map=None, keep_in_fp32_modules=scratch_model._keep_in_fp32_modules
    )
    kinds = (bitsandbytes.nn.Linear4bit, bitsandbytes.nn.Linear8bitLt)
    return [name for name, layer in scratch_model.named_modules() if isinstance(layer, kinds)]


def quantize(
    model: Any,
    config: Any,
    folder: Path,
    chosen: Collection[str] | None,
    is_trained: Callable[[str], bool],
) -> bytes:
    """Replace linear layers of a meta-device model with quantized ones, and return the contents of ``CONFIG_FILE``.

    Args:
        chosen: the layers to quantize unless they are new, tied or trained, or None for those stored quantized in
            ``folder``.
        is_trained: returns whether the named layer is fully trained.

    Raises:
        InvalidSpec: there is no layer to quantize, or the job trains a layer that is stored quantized.
    """
    weights = _linear_weights(model)
    pretrained = placed(Outline(model), folder)
    if chosen is None:
        names = _quantized_in_file(weights, pretrained)
        for name in filter(is_trained, names):
            refuse(
                "huggingface.lora.modules_to_save",
                f"cannot train {name}, which is stored quantized",
            )
    else:
        shapes = {name: like(value).shape for name, value in pretrained.values.items()}
        names = [
            name
            for name in chosen
            if shapes.get(f"{name}.weight") == weights[name].shape
            and weights[name] is not model.get_input_embeddings().weight
            and not is_trained(name)
        ]
    if not names:
        refuse(QUANTIZATION, "finds no frozen linear layer to quantize")
    share = sum(weights[name].numel() for name in names) / model.num_parameters()
    bits = 4 if config.load_in_4bit else 8
    say(
        f"huggingface: {len(names)} layers with {share:.0%} of the weights are kept in {bits} bits."
    )
    _replace(model, names, config)
    values = config.to_dict()
    if chosen is not None and len(names) < len(chosen):
        values["llm_int8_skip_modules"] = sorted(weights.keys() - names)
    return json.dumps(values, indent=2, sort_keys=True).encode()


def quantize_like_checkpoint(model: nn.Module, config_file: bytes, stored: Iterable[str]) -> None:
    """Replace the layers that are quantized in a LoRA's checkpoint, whose tensors have the names ``stored``."""
    names = [name_in_base(name).rpartition(".")[0] for name in stored if name.endswith(CHECKSUM)]
    _replace(model, names, parse_config(json.loads(config_file)))


def quantize_like_folder(model: nn.Module, stored: Mapping[str, Any], folder: Path) -> None:
    """Replace the layers that are quantized in a folder, whose config.json has the ``quantization_config`` ``stored``."""
    names = _quantized_in_file(_linear_weights(model), placed(Outline(model), folder))
    _replace(model, names, parse_config(stored))


def dequantized(model: nn.Module, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Convert tensors of a model's ``state_dict`` into those of the same model without quantization."""
    state = dict(tensors)
    for name, layer in model.named_modules():
        if isinstance(layer, QuantizedLinear) and f"{name}.{CHECKSUM}" in state:
            encoded = {leaf: state.pop(f"{name}.{leaf}") for leaf in layer.encoded_names}
            state[f"{name}.weight"] = layer.transposed_like_source(layer.decode(encoded))
    return state


def _linear_weights(model: nn.Module) -> dict[str, Any]:
    kinds = (nn.Linear, transformers.pytorch_utils.Conv1D)
    return {name: layer.weight for name, layer in model.named_modules() if isinstance(layer, kinds)}


def _quantized_in_file(layers: Iterable[str], given: Placed) -> list[str]:
    in_file = set(given.origins.values())
    stems = {
        name: given.origins.get(f"{name}.weight", "").removesuffix("weight") for name in layers
    }
    return [
        name for name, stem in stems.items() if {f"{stem}SCB", f"{stem}weight.absmax"} & in_file
    ]


def _replace(model: nn.Module, names: Iterable[str], config: Any) -> None:
    kind = FourBitLinear if config.load_in_4bit else EightBitLinear
    for name in names:
        model.set_submodule(name, kind(model.get_submodule(name), config))
