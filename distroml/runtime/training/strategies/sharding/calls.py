"""Gathers the parameters of a unit again for exactly those nodes of the autograd graph that its forward pass made.

Autograd numbers its nodes as it makes them, so a call of a unit is a range of numbers. Hooks on the inputs and outputs of a module
would miss what leaves it in other ways: an auxiliary loss in an attribute, a tensor within a distribution. And no node is added,
so gradients are added up in the order that they have without sharding.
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
    """One forward pass of a unit."""

    numbers: range
    gather: Callable[..., None]
    free: Callable[[], None]
    _waiting: int = 0

    def gather_for(self, outputs: Iterable[Tensor]) -> None:
        """Gather when a backward pass reaches these outputs, for passes that nothing prepares, such as a reentrant checkpoint's."""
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
    """Hook the graph of ``loss`` so that each unit is gathered while its own nodes run."""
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
    """Return the graph of a backward pass from ``outputs``."""
    visited: set[Node] = set()
    waiting = [output.grad_fn for output in outputs]
    while waiting:
        if (node := waiting.pop()) is not None and node not in visited:
            visited.add(node)
            waiting += [parent for parent, _ in node.next_functions]
    return visited
