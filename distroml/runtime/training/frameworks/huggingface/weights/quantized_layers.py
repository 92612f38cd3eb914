"""Frozen 4-bit and 8-bit linear layers built on the functional API of bitsandbytes.

The modules of bitsandbytes store their scales outside their parameters, cannot load their ``state_dict``, and rewrite
their tensors as they run. The layers here use only plain frozen parameters, which are saved, sharded, sent and checked
like any others.
"""

from __future__ import annotations

import math
import zlib
from abc import abstractmethod
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import torch
from torch import Tensor, nn

from distroml.runtime.training.state.initialization.pretrained.encoded import WEIGHT, EncodedLayer
from distroml.runtime.training.state.initialization.pretrained.hugging_face import (
    Computed,
    like,
    made,
)
from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

CHECKSUM: Final = "source_crc32"
"""The parameter that holds the CRC-32 of the source weight.

It identifies the base model. Quantizing again could not, because devices round differently.
"""
_BLOCK, _NESTED_BLOCK = 64, 256
"""The numbers of weights that share a scale, and of scales that share one with double quantization."""
_Forms = dict[str, tuple[tuple[int, ...], torch.dtype]]


class QuantizedLinear(nn.Linear, EncodedLayer):
    """A frozen quantized replacement for ``Linear`` or GPT-2's ``Conv1D``, created on the meta device.

    Args:
        config: a ``BitsAndBytesConfig``.
    """

    def __init__(self, layer: Any, config: Any) -> None:
        nn.Module.__init__(self)  # Linear.__init__ would allocate a weight
        self._is_transposed = not isinstance(layer, nn.Linear)
        self._config, self._dtype = config, layer.weight.dtype
        self._shape = self.transposed_like_source(layer.weight).shape
        self.out_features, self.in_features = self._shape
        self.register_parameter("bias", layer.bias)
        forms = self._forms() | {CHECKSUM: ((1,), torch.int64)}
        self.encoded_names = tuple(forms)
        for name, (shape, dtype) in forms.items():
            empty = torch.empty(shape, dtype=dtype, device="meta")
            self.register_parameter(name, nn.Parameter(empty, requires_grad=False))

    @property
    def weight(self) -> Tensor:
        """The dequantized weight, for code that reads it instead of calling the layer, as DoRA does."""
        if self.get_parameter(CHECKSUM).is_meta:
            return torch.empty(self._shape, dtype=self._dtype, device="meta")
        return self.decode(self._encoded())

    def reset_parameters(self) -> None:
        """Do nothing, since only pretrained layers are quantized."""

    def transposed_like_source(self, weight: Tensor) -> Tensor:
        """Convert a weight between the orientation of this layer and that of the one it replaces."""
        return weight.T.contiguous() if self._is_transposed else weight

    def encode(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        weight = stored[WEIGHT]
        checksum = Computed(self.get_parameter(CHECKSUM), lambda: _checksum(made(weight)))
        if len(stored) > 1:
            return self._from_stored(stored) | {CHECKSUM: checksum}
        form = self.transposed_like_source(like(weight).to("meta"))
        if form.shape != self._shape or not form.is_floating_point():
            return dict(stored)
        waiting: dict[str, Tensor] = {}

        def take(name: str) -> Tensor:
            # One call gives all of the layer's tensors. Each is handed out once, so that none stays in memory here.
            if name not in waiting:
                values = made(weight).to(checksum.like.device, self._dtype)
                waiting.update(self._quantize(self.transposed_like_source(values).contiguous()))
            return waiting.pop(name)

        lazy = {
            name: Computed(self.get_parameter(name), partial(take, name)) for name in self._forms()
        }
        return lazy | {CHECKSUM: checksum}

    def _encoded(self) -> dict[str, Tensor]:
        return {name: getattr(self, name) for name in self.encoded_names}

    def _bias_as(self, dtype: torch.dtype) -> Tensor | None:
        return None if self.bias is None else self.bias.to(dtype)

    @abstractmethod
    def _forms(self) -> _Forms:
        """Return the shapes and types of the tensors that ``_quantize`` makes."""

    @abstractmethod
    def _quantize(self, weight: Tensor) -> dict[str, Tensor]: ...

    @abstractmethod
    def _from_stored(self, stored: Mapping[str, Tensor]) -> dict[str, Any]:
        """Convert tensors saved by a bitsandbytes module into the format that ``_quantize`` returns."""


class FourBitLinear(QuantizedLinear):
    """A frozen 4-bit layer equivalent to ``bitsandbytes.nn.Linear4bit``."""

    stored_names = (
        "weight.absmax", "weight.quant_map", "weight.nested_absmax", "weight.nested_quant_map",
        "weight.quant_state.bitsandbytes__nf4", "weight.quant_state.bitsandbytes__fp4",
    )  # fmt: skip

    def forward(self, inputs: Tensor) -> Tensor:
        dtype = self._config.bnb_4bit_compute_dtype
        outputs: Tensor = _library().matmul_4bit(
            inputs.to(dtype),
            self.quantized,
            self._state(self._encoded()),
            bias=self._bias_as(dtype),
        )
        return outputs.to(inputs.dtype)

    def decode(self, encoded: Mapping[str, Tensor]) -> Tensor:
        functional = _library().functional
        weight: Tensor = functional.dequantize_4bit(encoded["quantized"], self._state(encoded))
        return weight

    def _forms(self) -> _Forms:
        count = self._shape.numel()
        blocks = math.ceil(count / _BLOCK)
        forms: _Forms = {
            "quantized": ((math.ceil(count / 2), 1), torch.uint8),
            "absmax": ((blocks,), torch.float32),
            "quant_map": ((2**4,), torch.float32),
        }
        if self._config.bnb_4bit_use_double_quant:
            forms |= {
                "absmax": ((blocks,), torch.uint8),
                "nested_absmax": ((math.ceil(blocks / _NESTED_BLOCK),), torch.float32),
                "nested_quant_map": ((2**8,), torch.float32),
                "nested_offset": ((1,), torch.float32),
            }
        return forms

    def _quantize(self, weight: Tensor) -> dict[str, Tensor]:
        quantized, state = _library().functional.quantize_4bit(
            weight,
            blocksize=_BLOCK,
            compress_statistics=self._config.bnb_4bit_use_double_quant,
            quant_type=self._config.bnb_4bit_quant_type,
        )
        return self._tensors(quantized, state)

    def _from_stored(self, stored: Mapping[str, Tensor]) -> dict[str, Any]:
        scales = dict(stored)
        quantized = scales.pop(WEIGHT)
        state = _library().functional.QuantState.from_dict(scales, quantized.device)
        if (state.shape, state.quant_type) != (self._shape, self._config.bnb_4bit_quant_type):
            return dict(stored)
        # With bnb_4bit_quant_storage, the file has the same bytes as another type, and may pad them.
        count = math.ceil(self._shape.numel() / 2)
        return self._tensors(flat_bytes(quantized)[:count].view(-1, 1), state)

    @staticmethod
    def _tensors(quantized: Tensor, state: Any) -> dict[str, Tensor]:
        tensors = {"quantized": quantized, "absmax": state.absmax, "quant_map": state.code}
        if state.nested:
            tensors |= {
                "nested_absmax": state.state2.absmax,
                "nested_quant_map": state.state2.code,
                "nested_offset": state.offset.view(1),
            }
        return tensors

    def _state(self, encoded: Mapping[str, Tensor]) -> Any:
        """Return the ``QuantState`` of these tensors. It has views of them, as autograd would keep for the backward pass."""
        quant_state = _library().functional.QuantState
        offset = nested = None
        if self._config.bnb_4bit_use_double_quant:
            offset = encoded["nested_offset"][0]
            nested = quant_state(
                absmax=encoded["nested_absmax"].detach(),
                code=encoded["nested_quant_map"].detach(),
                blocksize=_NESTED_BLOCK,
                dtype=torch.float32,
            )
        return quant_state(
            absmax=encoded["absmax"].detach(),
            code=encoded["quant_map"].detach(),
            blocksize=_BLOCK,
            dtype=self._dtype,
            shape=self._shape,
            quant_type=self._config.bnb_4bit_quant_type,
            offset=offset,
            state2=nested,
        )


class EightBitLinear(QuantizedLinear):
    """A frozen 8-bit layer equivalent to ``bitsandbytes.nn.Linear8bitLt``."""

    stored_names = ("SCB", "weight_format")

    def forward(self, inputs: Tensor) -> Tensor:
        library, encoded = _library(), self._encoded()
        state = library.MatmulLtState(
            CB=encoded["quantized"].detach(), SCB=encoded["absmax"].detach()
        )
        state.has_fp16_weights, state.is_training = False, self.training
        state.threshold = self._config.llm_int8_threshold
        outputs: Tensor = library.matmul(
            inputs, state.CB, state=state, bias=self._bias_as(inputs.dtype)
        )
        return outputs

    def decode(self, encoded: Mapping[str, Tensor]) -> Tensor:
        functional = _library().functional
        weight: Tensor = functional.int8_vectorwise_dequant(encoded["quantized"], encoded["absmax"])
        return weight.to(self._dtype)

    def _forms(self) -> _Forms:
        return {
            "quantized": (self._shape, torch.int8),
            "absmax": ((self.out_features,), torch.float32),
        }

    def _quantize(self, weight: Tensor) -> dict[str, Tensor]:
        quantized, absmax, _ = _library().functional.int8_vectorwise_quant(weight.half())
        return {"quantized": quantized, "absmax": absmax}

    def _from_stored(self, stored: Mapping[str, Tensor]) -> dict[str, Any]:
        is_tiled = stored.get("weight_format", 0) != 0  # bitsandbytes no longer reads those
        if is_tiled or "SCB" not in stored:
            return dict(stored)
        return {"quantized": stored[WEIGHT], "absmax": stored["SCB"]}


def _library() -> Any:
    import bitsandbytes  # only jobs with a quantized base need to have it

    return bitsandbytes


def _checksum(weight: Tensor) -> Tensor:
    return torch.tensor([zlib.crc32(flat_bytes(weight).numpy().data)])
