"""Checks that the frozen weights of a LoRA job match a pretrained model.

Checkpoints contain these weights, but an exported LoRA adapter only names its base model. It would load on a different
base without an error and produce wrong results.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from torch import Tensor, nn

from distroml.runtime.training.frameworks.huggingface.weights.quantized_layers import (
    CHECKSUM,
    QuantizedLinear,
)
from distroml.runtime.training.state.initialization.pretrained.hugging_face import made
from distroml.runtime.training.state.initialization.pretrained.outline import Outline
from distroml.runtime.training.state.initialization.pretrained.placing import placed
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

_REPLACED: Final = ".original_module."
"""The name component of an unused original module, which PEFT keeps when it trains a copy."""


def frozen_names(model: nn.Module) -> list[str]:
    """Return the names of the frozen base parameters. A quantized weight is represented by its checksum."""
    quantized = {
        f"{name}.{leaf}"
        for name, layer in model.named_modules()
        if isinstance(layer, QuantizedLinear)
        for leaf in layer.encoded_names
        if leaf != CHECKSUM
    }
    return [
        name
        for name, parameter in model.named_parameters(remove_duplicate=False)
        if not parameter.requires_grad and _REPLACED not in name and name not in quantized
    ]


def name_in_base(name: str) -> str:
    """Return the name that a frozen tensor has without the LoRA."""
    return name.removeprefix("base_model.model.").replace(".base_layer.", ".")


def first_difference(
    model: nn.Module, names: Iterable[str], weights: Mapping[str, Tensor], folder: Path
) -> str | None:
    """Return the first of ``names`` that differs between ``weights`` and ``folder``, reading one at a time.

    Raises:
        InvalidSpec: the folder's weights cannot be read.
    """
    pretrained = placed(Outline(model), folder).values
    for name in names:
        if name in pretrained and name in weights:
            own, stored = weights[name], made(pretrained[name])
            # By bytes, since NaN equals nothing.
            if own.shape != stored.shape or not flat_bytes(own).equal(flat_bytes(stored.to(own))):
                return name_in_base(name).replace(CHECKSUM, "weight")
    return None
