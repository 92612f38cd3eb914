"""The tensor axis of a mesh: layers whose weights are cut into a fixed number of slices (Shoeybi et al., 2019)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.state.modules.module_names import parameters_by_name
from distroml.runtime.training.state.modules.replaced_forward import forwarding
from distroml.runtime.training.strategies.mesh.tensor.plan import dimension_of, styles_of
from distroml.runtime.training.strategies.mesh.tensor.sliced import (
    Sliced,
    SliceGroup,
    SliceWatch,
    gathered,
    is_in_slices,
)
from distroml.runtime.training.torch_compat import DisableTorchFunctionSubclass, backward_hooks


class TensorAxis:
    """Splits the layers that the adapter's ``tensor_plan`` names into ``degree`` slices.

    Raises:
        DistroMLError: the plan does not fit the model.
    """

    def __init__(self, adapter: FrameworkAdapter, model: nn.Module, degree: int) -> None:
        self._styles = styles_of(model, adapter.tensor_plan(model)) if degree > 1 else {}
        self.regions: dict[nn.Parameter, list[Region]] = {}
        """The slices of each parameter that is cut."""
        self.watch = SliceWatch()
        self._names = {parameter: name for name, parameter in parameters_by_name(model).items()}
        for layer, style in self._styles.items():
            for leaf, parameter in layer.named_parameters(recurse=False):
                if (dimension := dimension_of(style, leaf)) is not None:
                    name = self._names[parameter]
                    self.regions[parameter] = _slices(name, parameter.shape, dimension, degree)

    @contextmanager
    def computing(
        self,
        group: Group,
        ranks: Sequence[int],
        slices: Mapping[nn.Parameter, Mapping[int, Tensor]],
    ) -> Iterator[None]:
        """Make the planned layers compute in slices inside the block. All ``ranks`` must run the same modules and
        inputs.

        Args:
            ranks: the rank in ``group`` that computes each slice.
            slices: this rank's slices of each sharded parameter, which receive the gradients.
        """
        layers = _Layers(SliceGroup(group, tuple(ranks), self.watch), self.regions, slices)
        with ExitStack() as undo:
            for layer, style in self._styles.items():
                undo.enter_context(forwarding(layer, partial(layers.forward, style, layer)))
                # torch's transformer layers bypass the forward of inner layers that have no hook.
                undo.enter_context(layer.register_forward_pre_hook(lambda *_: None))
            yield
        with DisableTorchFunctionSubclass():  # the parameters are guarded
            hooked = [
                self._names[parameter] for parameter in self.regions if backward_hooks(parameter)
            ]
        if hooked:
            raise DistroMLError(
                f"The parameter '{hooked[0]}' has a hook, but no worker has all of its gradient. Leave its layer out of "
                "tensor_plan."
            )


@dataclass(frozen=True)
class _Layers:
    """The tensor-parallel forward passes, as one method for each style of ``tensor_plan``."""

    group: SliceGroup
    regions: Mapping[nn.Parameter, list[Region]]
    slices: Mapping[nn.Parameter, Mapping[int, Tensor]]

    def forward(self, style: str, layer: nn.Module, input: Tensor) -> Tensor:
        """Run ``layer`` in the given style. The argument is named ``input`` as in torch's layers."""
        outputs: Tensor = getattr(self, style)(layer, input)
        return outputs

    def colwise(self, layer: nn.Module, inputs: Tensor) -> Sliced:
        """Run a linear layer in which each slice computes some of the output features."""
        weight, bias = layer.get_parameter("weight"), layer.bias
        parts = [
            functional.linear(
                part, self.slices[weight][t], None if bias is None else self.slices[bias][t]
            )
            for t, part in zip(self.group.mine, self.group.spread(gathered(inputs)), strict=True)
        ]
        return Sliced.of(self.group, parts, [region.sizes[0] for region in self.regions[weight]])

    def colwise_gather(self, layer: nn.Module, inputs: Tensor) -> Tensor:
        return self.colwise(layer, inputs).whole()

    def rowwise(self, layer: nn.Module, inputs: Tensor) -> Tensor:
        """Run a linear layer in which each slice handles some input features, and sum the results."""
        weight, bias = layer.get_parameter("weight"), layer.bias
        widths = [region.sizes[1] for region in self.regions[weight]]
        if isinstance(inputs, Sliced) and is_in_slices(inputs, widths):
            parts = inputs.parts
        else:
            parts = self.group.split(gathered(inputs), widths)
        pairs = zip(self.group.mine, parts, strict=True)
        total = self.group.add(
            [functional.linear(part, self.slices[weight][t]) for t, part in pairs]
        )
        return total if bias is None else total + bias.to(total.dtype)

    def embedding(self, layer: nn.Embedding, tokens: Tensor) -> Tensor:
        """Run an embedding in which each slice looks up one range of the vocabulary, and sum the results."""
        if ((tokens < 0) | (tokens >= layer.num_embeddings)).any():
            raise IndexError(f"index out of range in an embedding of {layer.num_embeddings} rows")
        weight, parts = layer.get_parameter("weight"), []
        for t in self.group.mine:
            region = self.regions[weight][t]
            first, rows = region.offsets[0], region.sizes[0]
            padding = -1 if layer.padding_idx is None else layer.padding_idx - first
            is_here = (tokens >= first) & (tokens < first + rows)
            vectors = functional.embedding(
                torch.where(is_here, tokens - first, 0),
                self.slices[weight][t],
                padding if 0 <= padding < rows else None,
            )
            parts.append(torch.where(is_here.unsqueeze(-1), vectors, 0))
        return self.group.add(parts)


def _slices(name: str, shape: Sequence[int], dimension: int, degree: int) -> list[Region]:
    """Split a shape along ``dimension`` into ``degree`` regions whose widths differ by at most one."""
    length = shape[dimension]
    if length < degree:
        raise DistroMLError(
            f"'{name}' of shape {list(shape)} is too small for {degree} slices. Leave its layer out of tensor_plan, or lower "
            "distributed.mesh.tensor."
        )
    regions = []
    for t in range(degree):
        offsets, sizes = [0] * len(shape), list(shape)
        offsets[dimension] = t * length // degree
        sizes[dimension] = (t + 1) * length // degree - offsets[dimension]
        regions.append(Region(tuple(shape), tuple(offsets), tuple(sizes)))
    return regions
