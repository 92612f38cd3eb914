"""Whether a LoRA's frozen weights are those of a pretrained model.

Checkpoints have these weights, but an exported adapter only names the model. With any other it would load, and be wrong.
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
"""PEFT keeps, and never calls, a module of which it trains a copy."""


def frozen_names(model: nn.Module) -> list[str]:
    """The parameters that an adapter takes from its base. A quantized weight is represented by its checksum."""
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
    """The first of ``names`` for which ``folder`` has other values than ``weights``. Reads one tensor at a time.

    Raises:
        InvalidSpec: the folder's weights cannot be read.
    """
    given = placed(Outline(model), folder).values
    for name in names:
        if name in given and name in weights:
            own, theirs = weights[name], made(given[name])
            # By bytes, since NaN equals nothing.
            if own.shape != theirs.shape or not flat_bytes(own).equal(flat_bytes(theirs.to(own))):
                return name_in_base(name).replace(CHECKSUM, "weight")
    return None
