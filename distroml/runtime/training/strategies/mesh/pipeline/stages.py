"""A model's layers, grouped into the stages of a pipeline. The model itself stays as it was built, and so do its tensors' names."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter


@dataclass(frozen=True)
class Stage:
    """A pipeline stage: consecutive layers of the model, and their parameters."""

    forward: Callable[..., Any]
    """A function that runs the layers, on the model's arguments or on the previous stage's output."""
    parameters: frozenset[nn.Parameter]
    """The stage's parameters. Tied parameters belong to several stages."""


def stages_of(adapter: FrameworkAdapter, model: nn.Module, count: int) -> list[Stage]:
    """Cut ``model`` into ``count`` stages with about as many parameters each.

    Raises:
        DistroMLError: the model cannot be split that way. The message suggests a fix.
    """
    _refuse_extra_state(model)
    if count == 1:
        return [Stage(model.forward, frozenset(model.parameters()))]
    layers = _checked(adapter.pipeline_layers(model), model, count)
    sizes = [sum(weight.numel() for weight in layer.parameters()) for layer in layers]
    groups = [layers[begin:end] for begin, end in pairwise(boundaries(sizes, count))]
    used = [{weight for layer in group for weight in layer.parameters()} for group in groups]
    unused = set(model.parameters()).difference(*used)
    for name, parameter in model.named_parameters():
        if parameter in unused and parameter.requires_grad:
            raise DistroMLError(
                f"No layer of pipeline_layers has the parameter '{name}'. Add its module, or freeze it if the model does not use it."
            )
    used[-1] |= unused
    return [
        Stage(partial(_in_turn, group), frozenset(parameters))
        for group, parameters in zip(groups, used, strict=True)
    ]


def boundaries(sizes: Sequence[int], count: int) -> list[int]:
    """Return the ``count + 1`` layer indices that delimit the stages, chosen to minimize the largest stage."""

    def filled_up_to(limit: int) -> list[int]:
        begins, size = [0], sizes[0]
        for layer in range(1, len(sizes)):
            size += sizes[layer]
            if size > limit or len(sizes) - layer <= count - len(begins):
                begins.append(layer)
                size = sizes[layer]
        return begins

    limits = range(max(sizes), sum(sizes) + 1)
    least = bisect_left(limits, True, key=lambda limit: len(filled_up_to(limit)) <= count)
    return [*filled_up_to(limits[least]), len(sizes)]


def _in_turn(layers: Sequence[nn.Module], /, *args: Any, **kwargs: Any) -> Any:
    for layer in layers:
        try:
            args, kwargs = (layer(*args, **kwargs),), {}
        except TypeError as error:
            raise DistroMLError(
                f"A {type(layer).__name__} of pipeline_layers failed with TypeError: {error}. The first layer gets the model's "
                "arguments, each other one the one value that the layer before it returned; wrap those that need others."
            ) from error
    return args[0]


def _checked(returned: Any, model: nn.Module, count: int) -> list[nn.Module]:
    if not isinstance(returned, list | tuple | nn.Sequential | nn.ModuleList):
        raise DistroMLError(
            f"A pipeline needs the layers of the {type(model).__name__}. Define pipeline_layers(self, model) in the adapter: it "
            "returns a list of modules that, called one after the other, compute what the model does."
        )
    layers, known = list(returned), {*model.parameters(), *model.buffers()}
    for number, layer in enumerate(layers):
        which = f"Layer {number} of pipeline_layers, a {type(layer).__name__},"
        if not isinstance(layer, nn.Module) or layer is model:
            raise DistroMLError(f"{which} must be an nn.Module that computes a part of the model.")
        for name, tensor in (*layer.named_parameters(), *layer.named_buffers()):
            if tensor not in known:
                raise DistroMLError(
                    f"{which} has a tensor '{name}' that is not the model's. Make the layers of the model's own modules."
                )
    if len(layers) < count:
        raise DistroMLError(
            f"The pipeline has {count} stages and the model only {len(layers)} layers. Use a shorter pipeline or more layers "
            "(pipeline_layers); the schedules interleaved and zero_bubble need two stages for each position."
        )
    return layers


def _refuse_extra_state(model: nn.Module) -> None:
    for name, module in model.named_modules():
        if type(module).get_extra_state is not nn.Module.get_extra_state:
            raise DistroMLError(
                f"The module '{name}' has get_extra_state, which would depend on which worker computes what. Keep that state "
                "in a buffer, or use the strategy zero."
            )
