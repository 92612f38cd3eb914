"""Activations under tensor parallelism, which are either replicated on a layer's ranks or split into slices.

The number of slices is fixed. Each is computed separately in its own memory, and sums over slices run in slice order.
So the exact result does not depend on how the slices are assigned to ranks.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import Function, once_differentiable
from torch.nn import functional

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.collectives import Group
from distroml.runtime.training.torch_compat import (
    DisableTorchFunctionSubclass,
    make_wrapper_subclass,
    tree_leaves,
    tree_map_only,
)

TAG = 7001
ELEMENTWISE = frozenset(
    [getattr(functional, name) for name in ("relu", "gelu", "silu", "mish", "elu", "leaky_relu")]
    + [
        getattr(owner, name)
        for owner in (torch, Tensor)
        for name in ("relu", "tanh", "sigmoid", "square", "add", "sub", "mul", "div", "pow")
    ]
)
"""Elementwise functions, which are applied to each slice without gathering."""
_WITHOUT_ELEMENTS = frozenset(
    [Tensor.size, Tensor.dim]
    + [getattr(Tensor, name).__get__ for name in ("shape", "ndim", "dtype", "device")]
)


@dataclass
class SliceWatch:
    """An observer of a rank's exchanges between tensor slices, in forward and backward passes."""

    waited_s: float = 0.0
    on_parts: Callable[[Mapping[int, Tensor]], None] | None = None
    """A callback that receives the tensors this rank sends, by slice."""


@dataclass(frozen=True)
class SliceGroup:
    """Ranks that compute layers together: slice t is computed by ``ranks[t]`` of ``group``."""

    group: Group
    ranks: tuple[int, ...]
    watch: SliceWatch

    @property
    def mine(self) -> list[int]:
        return [number for number, rank in enumerate(self.ranks) if rank == self.group.rank]

    def spread(self, whole: Tensor) -> Sequence[Tensor]:
        """Return ``whole`` once for each of this rank's slices. The backward pass sums the gradients of all slices."""
        return _Paired.apply(self._repeat, self._add, whole)

    def add(self, parts: Sequence[Tensor]) -> Tensor:
        """Return the sum over all slices, given this rank's ``parts``."""
        return _Paired.apply(self._add, self._repeat, *parts)[0]

    def split(self, whole: Tensor, widths: Sequence[int]) -> Sequence[Tensor]:
        """Split the last dimension of ``whole``, and return this rank's slices."""
        return _Paired.apply(*self._split_and_join(widths), whole)

    def join(self, parts: Sequence[Tensor], widths: Sequence[int]) -> Tensor:
        """Concatenate all slices along the last dimension, given this rank's ``parts``."""
        split, join = self._split_and_join(widths)
        return _Paired.apply(join, split, *parts)[0]

    def _repeat(self, whole: Tensor) -> list[Tensor]:
        return [whole.detach() for _ in self.mine]

    def _add(self, *parts: Tensor) -> list[Tensor]:
        first, *others = self._all(parts, [parts[0].shape[-1]] * len(self.ranks))
        total = first.to(torch.promote_types(first.dtype, torch.float32), copy=True)
        for other in others:
            total += other
        return [total.to(first.dtype)]

    def _split_and_join(self, widths: Sequence[int]) -> tuple[_Move, _Move]:
        def split(whole: Tensor) -> list[Tensor]:
            parts = whole.split(list(widths), -1)
            return [parts[t].clone(memory_format=torch.contiguous_format) for t in self.mine]

        return split, lambda *parts: [torch.cat(self._all(parts, widths), -1)]

    def _all(self, parts: Sequence[Tensor], widths: Sequence[int]) -> list[Tensor]:
        """Gather the parts of all slices, in slice order."""
        own = {t: part.contiguous() for t, part in zip(self.mine, parts, strict=True)}
        every = [
            own[t] if t in own else parts[0].new_empty((*parts[0].shape[:-1], width))
            for t, width in enumerate(widths)
        ]
        others = sorted(set(self.ranks) - {self.group.rank})
        if self.watch.on_parts is not None:
            self.watch.on_parts(own)
        began_s = time.monotonic()
        self.group.enqueue(
            sends=[(part, rank) for part in own.values() for rank in others],
            receives=[(every[t], rank) for t, rank in enumerate(self.ranks) if t not in own],
            tag=TAG,
        )
        self.watch.waited_s += time.monotonic() - began_s
        return every


_Move = Callable[..., list[Tensor]]


class _Paired(Function):
    """A linear map in the forward pass, and its transpose in the backward pass."""

    @staticmethod
    def forward(context: Any, there: _Move, back: _Move, *tensors: Tensor) -> tuple[Tensor, ...]:
        context.back = back
        return tuple(there(*tensors))

    @staticmethod
    @once_differentiable  # type: ignore[untyped-decorator]
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return None, None, *context.back(*gradients)


def is_exchange(node: object) -> bool:
    """Return whether a node of the autograd graph is an exchange between slices."""
    return type(node).__name__ == f"{_Paired.__name__}Backward"


class Sliced(Tensor):
    """The output of a column-wise layer, which is gathered only when needed.

    It stays sliced through activation functions, so that a row-wise layer can use the slices directly. Any other
    operation gathers it first. So every plan is correct for every model, and a good plan just sends less.
    """

    group: SliceGroup
    widths: Sequence[int]
    parts: Sequence[Tensor]
    """This rank's slices. They are dropped once the tensor is gathered, since the full tensor may be modified in place.
    """
    _whole: Tensor

    @staticmethod
    def of(group: SliceGroup, parts: Sequence[Tensor], widths: Sequence[int]) -> Sliced:
        like = parts[0]
        sliced: Sliced = make_wrapper_subclass(
            Sliced,
            (*like.shape[:-1], sum(widths)),
            dtype=like.dtype,
            device=like.device,
            requires_grad=like.requires_grad,
        )
        sliced.group, sliced.parts, sliced.widths = group, parts, widths
        if like.requires_grad:
            with DisableTorchFunctionSubclass():
                sliced.register_hook(_refuse_bypass)
        return sliced

    def whole(self) -> Tensor:
        if self.parts:
            with torch.enable_grad():  # its first use may be one without gradients
                self._whole, self.parts = self.group.join(self.parts, self.widths), ()
        return self._whole

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function in _WITHOUT_ELEMENTS and args[0].parts:
            with DisableTorchFunctionSubclass():
                return function(*args, **kwargs)
        if function is functional.dropout and not (kwargs["training"] and kwargs["p"]):
            return args[0]
        if function in ELEMENTWISE and not kwargs.get("inplace") and "out" not in kwargs:
            tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
            if all(is_in_slices(tensor, getattr(tensors[0], "widths", ())) for tensor in tensors):
                return tensors[0]._each(function, args, kwargs)
        return function(*gathered(args), **gathered(kwargs))

    @classmethod
    def __torch_dispatch__(cls, *args: Any, **kwargs: Any) -> Any:
        _refuse_bypass()

    def _each(self, function: Any, args: Any, kwargs: Any) -> Sliced:
        def at(place: int) -> Any:
            positional, named = tree_map_only(
                Sliced, lambda tensor: tensor.parts[place], (args, kwargs)
            )
            return function(*positional, **named)

        return Sliced.of(self.group, [at(place) for place in range(len(self.parts))], self.widths)


def is_in_slices(tensor: Tensor, widths: Sequence[int]) -> bool:
    """Return whether ``tensor`` is still split into slices of these ``widths``."""
    return isinstance(tensor, Sliced) and bool(tensor.parts) and tensor.widths == widths


def gathered(values: Any) -> Any:
    """Return ``values`` with every sliced tensor gathered. All ranks that hold slices must call this together."""
    if not any(isinstance(leaf, Sliced) for leaf in tree_leaves(values)):
        return values
    return tree_map_only(Sliced, Sliced.whole, values)


def _refuse_bypass(*_: object) -> None:
    raise DistroMLError(
        "The output of a 'colwise' layer went to code that cannot take it in slices, such as a torch.autograd.Function of the "
        "model's own. Give that layer the style 'colwise_gather' in tensor_plan."
    )
