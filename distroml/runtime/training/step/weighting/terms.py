"""Reads a loss's autograd graph to find the terms that it adds up, and the count that each term averages over.

A mean is a sum divided by a count, and the graph stores that count for the backward pass. So this also works for the
user's own losses, and for those that Hugging Face models return.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from ctypes import c_int64
from enum import IntEnum
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.autograd.function import BackwardCFunction
from torch.autograd.graph import Node

from distroml.runtime.training.communication.staging import on_host
from distroml.runtime.training.torch_compat import saved_by

MAX_DEPTH = 4
"""The number of operations before a term that are inspected."""
_MEAN_REDUCTION = 1
_OF_SCALARS = {
    "Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "Alias", "View", "Squeeze", "Unsqueeze", "NanToNum",
}  # fmt: skip
"""Operations between the terms and the loss that change no term's count."""
_OF_PENALTIES = _OF_SCALARS | {
    "Pow", "Abs", "Sqrt", "Sum", "Mean", "Norm", "LinalgVectorNorm", "Stack", "Cat", "AccumulateGrad",
}  # fmt: skip
_CROSS_ENTROPIES = {"NllLoss", "NllLoss2D"}
_ELEMENTWISE_LOSSES = {
    "MseLoss", "SmoothL1Loss", "HuberLoss", "BinaryCrossEntropy", "BinaryCrossEntropyWithLogits", "SoftMarginLoss",
    "MultiMarginLoss", "MultilabelMarginLoss",
}  # fmt: skip


class Kind(IntEnum):
    """How a term was reduced to one number."""

    TARGETS = 0
    """Torch's cross-entropy: a mean over the targets that are not ignored, by the weights of their classes."""
    DIVIDED = 1
    """A sum that the user's code divided."""
    MEAN = 2
    """A mean over the elements of a tensor."""
    SUM = 3
    UNKNOWN = 4


class Term(NamedTuple):
    """One addend of a loss, with the reduction that produced it.

    In the results of ``queued_terms_of``, ``counted``, ``factor`` and ``is_masked_out`` may be accelerator tensors.
    """

    kind: Kind
    counted: float = 1.0
    is_of_samples: bool = True
    """Whether this reduction covers the samples. If not, ``counted`` refers to features, tasks or the like."""
    factor: float = 1.0
    """The factor by which the user's code has multiplied the term."""
    is_masked_out: bool = False
    """Whether it is a mean of no elements, or a sum of nothing that was divided by 1 or less."""
    node: Node | None = None
    """The autograd node of the reduction, or None if a Python loop does the reducing."""


class _Scaling(NamedTuple):
    """The constant factor and divisor that are applied between a term and the loss."""

    factor: float = 1.0
    divisor: float | None = None

    def by(self, operation: str, operand: float) -> _Scaling:
        if operation == "Mul":
            return _Scaling(self.factor * operand, self.divisor)
        return _Scaling(self.factor, operand * (1.0 if self.divisor is None else self.divisor))


def terms_of(loss: Tensor, samples: int) -> list[Term] | None:
    """Return the terms of ``loss`` that depend on the batch, or None if it is constant or multiplied by zero."""
    terms = queued_terms_of(loss, samples)
    if loss.is_cpu or not terms:
        return terms
    return with_values(terms, on_host(tensors_in(terms)))


def tensors_in(terms: Sequence[Term]) -> list[Tensor]:
    """Return the fields of ``terms`` that are still device tensors."""
    return [field for term in terms for field in term if isinstance(field, Tensor)]


def with_values(terms: Sequence[Term], copies: Sequence[Tensor]) -> list[Term]:
    """Return ``terms`` with numbers in place of tensors, from host ``copies`` of ``tensors_in(terms)``."""
    numbers = (copy.item() for copy in copies)

    def known(field: object) -> Any:
        return next(numbers) if isinstance(field, Tensor) else field

    return [Term(*map(known, term)) for term in terms]


def queued_terms_of(
    loss: Tensor, samples: int, factors: list[Tensor] | None = None
) -> list[Term] | None:
    """Return the terms of ``loss`` like ``terms_of``, but leave their counts on the accelerator.

    Factors are read from the device, because a factor of zero removes a term.

    Args:
        factors: if given, collects the factors of the whole loss without reading them. If any is zero, the caller must
            treat the result as None.
    """
    root = loss.grad_fn
    if root is not None and _is_loss(root) and not _is_of_one_sample(root, samples):
        return [_single_term(root, _Scaling())._replace(node=root)]  # the usual case
    terms = list(_walk(root, samples, factors)) if root else []
    return [term for term in terms if term is not None] if terms else None


def shows_its_count(term: Term) -> bool:
    """Return whether a term is a mean that hides no other divisor, as ``(x * (mask / mask.mean())).mean()`` does."""
    node = term.node
    if node is None or term.kind >= Kind.SUM:
        return False
    if _is_loss(node):
        return term.kind is Kind.TARGETS or saved_by(node, "weight") is None
    return not any(
        isinstance(operand_node, BackwardCFunction)
        or (_name(operand_node) in ("Mul", "Div") and len(_inputs(operand_node)) == 1)
        for operand_node, _ in _before(node)
    )


def _walk(root: Node, samples: int, factors: list[Tensor] | None) -> Iterator[Term | None]:
    """Yield the terms in the graph below ``root``.

    None stands for a penalty on the parameters, which is the same for every part regardless of weighting.
    """
    waiting = [(root, _Scaling())]
    seen = set()
    while waiting:
        node, scaling = waiting.pop()
        if node in seen:
            continue
        seen.add(node)
        name, inputs = _name(node), _inputs(node)
        if waiting:
            factors = None  # the loss has branched
        if factors is not None and (factor := _factor_on_device(node)) is not None:
            factors.append(factor)
            waiting.append((inputs[0], scaling.by(name, abs(_number(factor)))))
            continue
        operand = _scalar_operand(node) if name in ("Mul", "Div") else None
        if name == "Mul" and operand == 0:
            continue
        if name == "Div" and _is_mean_of_loop(inputs[0], operand, samples):
            yield Term(Kind.MEAN, samples)  # of a loop over the samples
        elif operand is not None:
            waiting.append((inputs[0], scaling.by(name, abs(operand))))
        elif name in _OF_SCALARS:
            waiting += [(operand_node, scaling) for operand_node in reversed(inputs)]
        elif (scalars := _scalars_in(node)) is None:
            yield None if _is_penalty(node) else _term(node, scaling, samples)._replace(node=node)
        elif name == "Mean" and len(scalars) == samples and _name(inputs[0]) == "Stack":
            yield Term(Kind.MEAN, samples)
        else:
            scaling = scaling.by("Div", len(scalars)) if name == "Mean" else scaling
            waiting += [(operand_node, scaling) for operand_node in reversed(scalars)]


def _is_mean_of_loop(summed: Node, divisor: float | None, samples: int) -> bool:
    may_fit = isinstance(divisor, Tensor) or divisor == samples
    return may_fit and _means_in(summed) == samples and bool(divisor == samples)


def _term(node: Node, scaling: _Scaling, samples: int) -> Term:
    if (_is_loss(node) or _name(node) == "Mean") and _is_of_one_sample(node, samples):
        return _sum_term(node, scaling)  # it is one addend of a sum over the samples
    earlier = None if _is_loss(node) else _earlier_reduction(node)
    if earlier is None or not (_is_sum(node) or _name(node) == "Mean"):
        return _single_term(node, scaling)
    if _name(earlier) == "Mean" and _inputs(node) == [earlier]:  # as in x[mask].mean(0).sum()
        return _term(earlier, scaling, samples)
    term = _single_term(node, scaling)
    elements = _elements(earlier) if _name(earlier) == "Mean" else None
    return term._replace(counted=term.counted * (elements or 1), is_of_samples=False)


def _single_term(node: Node, scaling: _Scaling) -> Term:
    name = _name(node)
    if name == "Sum" and _name(before := _inputs(node)[0]) == "Div":
        operand = _scalar_operand(before)  # as in (x / count).sum()
        scaling = scaling if operand is None else scaling.by("Div", abs(operand))
    if _is_sum(node):
        return _sum_term(node, scaling)
    factor, divisor = scaling
    more = 1.0 if divisor is None else divisor  # as in x.mean() / mask.mean()
    if name in _CROSS_ENTROPIES and (targets := saved_by(node, "total_weight")) is not None:
        return Term(Kind.TARGETS, _number(targets) * more, factor=factor)
    if (name == "Mean" or name in _ELEMENTWISE_LOSSES) and (count := _elements(node)) is not None:
        return Term(Kind.MEAN, count * more, factor=factor, is_masked_out=not count)
    return Term(Kind.UNKNOWN, more, is_of_samples=False)


def _sum_term(node: Node, scaling: _Scaling) -> Term:
    factor, divisor = scaling
    if divisor is None:
        return Term(Kind.SUM, 0.0 if _elements(node) == 0 else 1 / factor)
    is_small = divisor <= 1
    is_masked_out = is_small is not False and is_small & _is_masked_out(node)
    return Term(Kind.DIVIDED, divisor, factor=factor, is_masked_out=is_masked_out)


def _before(node: Node) -> Iterator[tuple[Node, int]]:
    """Yield the operations between ``node`` and the model's last layer, nearest first, with their output index."""
    for _ in range(MAX_DEPTH):
        edges = [
            (operand_node, output)
            for operand_node, output in node.next_functions
            if operand_node is not None
        ]
        if not edges or _name(edges[0][0]).lower().endswith("mm"):
            return
        node = edges[0][0]
        yield edges[0]


def _is_of_one_sample(node: Node, samples: int) -> bool:
    """Return whether ``node`` is computed from ``outputs[i]``, as in a loop over the samples."""
    for operation, output in _before(node):
        if _name(operation) in ("Select", "Unbind") and saved_by(operation, "dim") == 0:
            sizes = saved_by(operation, "self_sym_sizes")
            return output < samples if sizes is None else bool(sizes[0] == samples)
    return False


def _is_masked_out(node: Node) -> bool:
    """Return whether a sum has no elements, or only elements that are ignored or multiplied by zero."""
    are_ignored = False
    for operation in (node, *(before for before, _ in _before(node))):
        if (
            _name(operation) in _CROSS_ENTROPIES
            and (targets := saved_by(operation, "target")) is not None
        ):
            # Torch shows a negative index without its sign.
            ignored = c_int64(saved_by(operation, "ignore_index")).value
            are_ignored = are_ignored | _truth((targets == ignored).all())
        if _name(operation) == "Mul" and (mask := _constant_operand(operation)) is not None:
            return are_ignored | _truth(~torch.as_tensor(mask).any().bool())
    return are_ignored | (_elements(node) == 0)


def _number(value: Tensor) -> float:
    """Convert a scalar CPU tensor to a float. An accelerator tensor stays there, and stands in for one."""
    return float(value) if value.is_cpu else cast(float, value.detach().reshape(()).double())


def _truth(value: Tensor) -> bool:
    """Convert a scalar CPU tensor to a bool. An accelerator tensor stays there, for use with ``&`` and ``|``."""
    return bool(value) if value.is_cpu else cast(bool, value)


def _name(node: Node) -> str:
    """Return the name of a node's operation, such as ``Mean`` for ``MeanBackward0``."""
    return type(node).__name__.partition("Backward")[0]


def _inputs(node: Node) -> list[Node]:
    return [operand_node for operand_node, _ in node.next_functions if operand_node is not None]


def _constant_operand(node: Node) -> Tensor | float | None:
    """Return the factor or divisor of a product or quotient if it has no gradient, or else None."""
    first, *rest = (operand_node for operand_node, _ in node.next_functions)
    if any(rest) if first is not None else _name(node) == "Div":
        return None
    operand: Tensor | float | None = saved_by(node, "other" if first is not None else "self")
    return operand


def _factor_on_device(node: Node) -> Tensor | None:
    operand = _constant_operand(node) if _name(node) == "Mul" else None
    is_there = isinstance(operand, Tensor) and not operand.is_cpu and operand.numel() == 1
    return cast(Tensor, operand) if is_there else None


def _scalar_operand(node: Node) -> float | None:
    operand = _constant_operand(node)
    if operand is None or (isinstance(operand, Tensor) and operand.numel() != 1):
        return None
    is_count = isinstance(operand, Tensor) and _name(node) == "Div"
    return _number(cast(Tensor, operand)) if is_count else float(operand)


def _elements(node: Node) -> int | None:
    """Return the number of elements in the tensor that ``node`` reduces, or None if unknown."""
    if (sizes := saved_by(node, "self_sym_sizes")) is None:
        tensor = saved_by(node, "self")
        return None if tensor is None else int(tensor.numel())
    return int(math.prod(sizes))


def _scalars_in(node: Node) -> list[Node] | None:
    """Return the scalar losses that ``node`` averages or sums, or None if it does something else."""
    if _name(node) not in ("Mean", "Sum"):
        return None
    (reduced,) = _inputs(node)
    if saved_by(node, "self_sym_sizes") == ():
        return [reduced]
    is_stack = _name(reduced) == "Stack" and len(reduced.next_functions) == _elements(node)
    return _inputs(reduced) if is_stack else None


def _means_in(node: Node) -> int:
    """Return how many losses Python's ``sum`` added to produce ``node``, or 0 for a non-sum or a sum of sums."""
    if _name(node) != "Add" or _is_sum(_inputs(node)[-1]):
        return 0
    count = 1
    while _name(node) == "Add" and len(inputs := _inputs(node)) == 2:
        count, node = count + 1, inputs[0]
    return count


def _is_loss(node: Node) -> bool:
    return _name(node) in _CROSS_ENTROPIES or _name(node) in _ELEMENTWISE_LOSSES


def _is_sum(node: Node) -> bool:
    if _is_loss(node):
        return bool(saved_by(node, "reduction") != _MEAN_REDUCTION)
    return _name(node) in ("Sum", "Nansum", "Dot")


def _earlier_reduction(node: Node) -> Node | None:
    """Return a mean or sum over the first dimension shortly before ``node``, which may reduce the samples."""
    level = _inputs(node)
    for _ in range(MAX_DEPTH):
        for operation in level:
            if _name(operation) in ("Mean", "Sum") and 0 in (saved_by(operation, "dim") or (0,)):
                return operation
        # What goes into a loss of torch's is the model's output.
        level = [
            before
            for operation in level
            if "Loss" not in _name(operation)
            for before in _inputs(operation)
        ]
    return None


def _is_penalty(node: Node) -> bool:
    """Return whether ``node`` is computed from parameters alone, like a weight penalty."""
    waiting, seen = [node], {node}
    while waiting:
        operation = waiting.pop()
        inputs = _inputs(operation)
        # An operand without a gradient may come from the batch. Additions are exempt, since Python's ``sum`` starts
        # with a zero.
        has_operand = len(inputs) < len(operation.next_functions) and _name(operation) != "Add"
        if _name(operation) not in _OF_PENALTIES or has_operand:
            return False
        waiting += set(inputs) - seen
        seen.update(inputs)
    return True
