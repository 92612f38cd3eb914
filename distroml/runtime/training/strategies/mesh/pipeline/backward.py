"""The backward pass of one stage for one micro-batch, whole or in two halves."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import FunctionCtx
from torch.autograd.graph import get_gradient_edge

from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.strategies.mesh.tensor.sliced import is_exchange
from distroml.runtime.training.torch_compat import (
    accumulation_hooks,
    backward_to_inputs,
    backward_to_weights,
)


class Backward:
    """One stage's backward pass for one micro-batch, optionally split into input and weight gradients.

    Args:
        gradients: the gradient of each output, or None if the loss does not depend on it.
    """

    def __init__(self, outputs: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> None:
        pairs = zip(outputs, gradients, strict=True)
        self._roots = {output: gradient for output, gradient in pairs if gradient is not None}
        self._groups: list[dict[str, Any]] | None = None
        """The nodes where the paths to the weights branch off the paths to the inputs, with their gradients."""

    def to_inputs(self, inputs: list[Tensor], weights: Sequence[Any]) -> None:
        """Compute only the gradients of ``inputs``, the first half of a split backward pass."""
        is_limited = not _splits_any_graph()
        if is_limited:
            inputs = _leading_to(list(self._roots), inputs)
        if not self._roots or not inputs:
            return
        # Clones, since torch detaches them.
        roots, gradients = [root.clone() for root in self._roots], list(self._roots.values())
        groups = backward_to_inputs(roots, gradients, inputs, weights)
        # Torch's second half misses weights that lead to an output on which no input has an effect, can count shared
        # weights twice, and does not call gradient accumulation hooks. In those cases ``finish`` runs the whole
        # backward pass again.
        is_simple = all(len(group["intermediates"]) == 1 and "grads" in group for group in groups)
        if is_simple and is_limited:
            arrived = (group["grads"][0] for group in groups)
            is_simple = all(len(grads) == 1 and grads[0] is not None for grads in arrived)
        has_hooks = any(map(accumulation_hooks, weights)) and arithmetic_flags.keeps_tensor_hooks()
        if is_simple and len(roots) == 1 and groups and not has_hooks:
            self._groups = groups

    def accumulates_once(self) -> bool:
        """Return whether each weight is certain to get at most one gradient.

        A custom autograd function rules that out, since it may run a nested backward pass.
        """
        custom = (node for node in _nodes(list(self._roots)) if isinstance(node, FunctionCtx))
        return all(map(is_exchange, custom))

    def finish(self, weights: Sequence[Any]) -> None:
        """Compute the gradients of ``weights`` after ``to_inputs``, or else run the whole backward pass."""
        if self._groups is not None:
            backward_to_weights(weights, self._groups)
        elif self._roots:
            torch.autograd.backward(list(self._roots), list(self._roots.values()))


@cache
def _splits_any_graph() -> bool:
    """Return whether torch's split backward pass supports unused inputs, and multi-output operations such as an LSTM.

    Torch 2.8 raises an error for both. Torch 2.10 adds up the gradients of such outputs, which produces wrong weight
    gradients.
    """
    used, unused, weight = (torch.ones((), device="cpu", requires_grad=True) for _ in range(3))
    try:
        with torch.enable_grad():
            root = torch.add(*_TwoOutputs.apply(used, weight))
        groups = backward_to_inputs([root], [torch.ones_like(root)], [used, unused], [weight])
        backward_to_weights([weight], groups)
    except (AssertionError, RuntimeError):
        return False
    return bool(weight.grad == 1)


class _TwoOutputs(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, first: Tensor, second: Tensor) -> tuple[Tensor, Tensor]:
        return first.clone(), second.clone()

    @staticmethod
    def backward(context: Any, *gradients: Tensor) -> tuple[Tensor, ...]:
        return gradients


def _leading_to(roots: list[Tensor], inputs: list[Tensor]) -> list[Tensor]:
    """Return the inputs on which any of the roots depends."""
    reached = _nodes(roots)
    return [
        tensor
        for tensor in inputs
        if tensor.requires_grad and get_gradient_edge(tensor).node in reached
    ]


def _nodes(roots: list[Tensor]) -> set[Any]:
    """Return the nodes of the graph that leads to the roots."""
    waiting = [get_gradient_edge(root).node for root in roots if root.requires_grad]
    reached = set(waiting)
    while waiting:
        new_nodes = {node for node, _ in waiting.pop().next_functions if node is not None} - reached
        reached |= new_nodes
        waiting += new_nodes
    return reached
