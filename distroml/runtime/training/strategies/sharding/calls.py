"""Gathers an FSDP unit again during the backward pass, for exactly the autograd nodes that its forward pass created.

Autograd numbers its nodes in creation order, so each forward call corresponds to a range of numbers. Hooks on a
module's inputs and outputs would miss tensors that leave it in other ways, such as an auxiliary loss in an attribute or
a tensor inside a distribution. No node is added to the graph, so gradients accumulate in the same order as without
sharding.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from torch import Tensor
from torch.autograd.graph import Node

from distroml.runtime.training.torch_compat import base_of, current_backward_id, node_number


@dataclass
class Call:
    """One forward call of an FSDP unit: the numbers of its autograd nodes, and callbacks to gather and free the unit."""

    numbers: range
    gather: Callable[..., None]
    free: Callable[[], None]
    _waiting: int = 0

    def gather_for(self, outputs: Iterable[Tensor]) -> None:
        """Register hooks that gather the FSDP unit when a backward pass reaches ``outputs``.

        This covers passes that ``hook_graph`` does not see, such as that of a reentrant checkpoint.
        """
        for output in outputs:
            # A view that is changed in place loses its own node.
            base = base_of(output)
            for tensor in (output,) if base is None else (output, base):
                if tensor.grad_fn is not None and node_number(tensor.grad_fn) in self.numbers:
                    tensor.grad_fn.register_prehook(self.gather)

    def surround(self, nodes: Sequence[Node]) -> None:
        """Register hooks that gather the unit before the first of ``nodes`` runs, and free it after the last."""
        self._waiting = len(nodes)
        for node in nodes:
            node.register_prehook(self.gather)
            node.register_hook(self._after_node)

    def _after_node(self, *_gradients: object) -> None:
        self._waiting -= 1
        if not self._waiting:
            self.free()


def hook_graph(loss: Tensor, calls: Iterable[Call]) -> None:
    """Hook the graph of ``loss`` so that each FSDP unit is gathered while its own autograd nodes run."""
    for call, nodes in _nodes_by_call([loss], calls):
        call.surround(nodes)


def hook_partial_pass(outputs: Iterable[object], calls: Iterable[Call]) -> None:
    """Hook the graph for a ``torch.autograd.grad``. That may skip any node, so units are freed only at its end."""
    tensors = [output for output in outputs if isinstance(output, Tensor)]
    for call, nodes in _nodes_by_call(tensors, calls):
        for node in nodes:
            node.register_prehook(call.gather)


def _nodes_by_call(
    outputs: Sequence[Tensor], calls: Iterable[Call]
) -> Iterator[tuple[Call, list[Node]]]:
    nodes = sorted(nodes_behind(*outputs), key=node_number)
    numbers = [node_number(node) for node in nodes]
    for call in calls:
        first, end = (bisect_left(numbers, at) for at in (call.numbers.start, call.numbers.stop))
        yield call, nodes[first:end]


def in_backward() -> bool:
    """Return whether the calling thread is inside a backward pass."""
    return current_backward_id() != -1


def nodes_behind(*outputs: Tensor) -> set[Node]:
    """Return all autograd nodes that are reachable from ``outputs``."""
    visited: set[Node] = set()
    waiting = [output.grad_fn for output in outputs]
    while waiting:
        if (node := waiting.pop()) is not None and node not in visited:
            visited.add(node)
            waiting += [parent for parent, _ in node.next_functions]
    return visited
