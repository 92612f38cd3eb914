"""Marks the abstract values whose reading rests on a guess, so that no merge rule is taken from them.

``terms`` reads every expression somehow: it takes an unknown dimension for that of the samples, and an unknown function
for one that leaves them first. This module lists the calls and arguments for which the reading is certain. Any others
leave a ``Doubt``.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from dataclasses import replace

from distroml.runtime.training.state.changes import terms
from distroml.runtime.training.state.changes.terms import (
    BatchDependence,
    BatchReduction,
    Doubt,
    Term,
)

OPERATOR = "operator"
"""The name of an element-wise operator that has no rule of its own, such as ``**``."""
_SIZES = ("len", "numel", "nelement", "shape", "size")
_PRODUCTS = ("matmul", "mm")
_KEEPING_SAMPLES_FIRST = terms.names(
    f"{OPERATOR} add sub mul div pow square sqrt rsqrt abs neg sign exp log log2 log10 log1p sin cos tanh sigmoid relu "
    "gelu silu softplus round floor ceil clamp clip clamp_min clamp_max maximum minimum lerp where masked_fill nan_to_num "
    "eq ne gt ge lt le isnan isfinite isclose logical_and logical_or logical_not bitwise_and bitwise_or softmax "
    "log_softmax layer_norm dropout one_hot argmax argmin topk sort gather cosine_similarity cdist linear matmul mm bmm "
    "cat chunk split unflatten pad interpolate zeros_like ones_like full_like new_tensor"
)


def call(name: str, arguments: Sequence[Term], named: Mapping[str, Term]) -> Term:
    """Return the result of ``terms.call``, with the doubts of its operands and those that the call adds."""
    result, operands = terms.call(name, arguments, named), [*arguments, *named.values()]
    if not (result.needs and operands):
        return result
    first, *rest = operands
    if name in _SIZES:
        doubts = _of_size(name, first, rest)
        return replace(
            result, doubts=doubts, items=tuple(add(size, doubts) for size in result.items)
        )
    if name in terms.VIEWS | terms.COPIES or name in ("t", "T", "mT", "transpose", "permute"):
        return add(result, first.doubts | _when(_may_move_samples(name, rest), Doubt.DIMENSIONS))
    doubts = terms.doubts_of(operands)
    if terms.reduction_of(name) and arguments:
        return add(result, doubts & Doubt.VALUE | _of_reduction(name, arguments, named))
    if name in ("mul", "div"):
        doubts |= _when(_may_cancel_sum(operands, divides=name == "div"), Doubt.VALUE)
        is_count = result.needs is BatchDependence.SHAPE and result.over is BatchReduction.SUM
        if is_count and any(_grows_with_batch(term) and not term.doubts for term in operands):
            doubts &= Doubt.VALUE  # one factor is the number of samples, so the other is not
    elif name in _PRODUCTS and result.over is BatchReduction.SUM:
        doubts |= Doubt.MAYBE_SUMMED  # or it is a product for each sample
    elif name not in _KEEPING_SAMPLES_FIRST and not name.endswith(("loss", "entropy")):
        doubts = _of_unknown_call(operands, result)
    return replace(result, doubts=doubts)


def add(term: Term, doubts: Doubt) -> Term:
    """Return ``term`` with these doubts too."""
    return replace(term, doubts=term.doubts | doubts)


def rearranged(term: Term) -> Term:
    """Return ``term`` for a value whose first dimension may no longer be that of the samples."""
    return add(term, _when(term.is_per_sample, Doubt.DIMENSIONS))


def of_subscript(whole: Term, index: Term, node: ast.expr) -> Doubt:
    """Return the doubts about ``whole[index]``, where ``node`` is the syntax of the index."""
    if whole.needs is BatchDependence.SHAPE and whole.over is BatchReduction.SUM:  # a shape
        is_leading = isinstance(node, ast.Slice) and node.lower is None
        return whole.doubts | _when(not (is_leading or _is_known(index.thing)), Doubt.DIMENSIONS)
    first = index.items[0] if index.items else index
    may_move = first.thing is None or (first.needs and first.over is BatchReduction.SUM)
    return whole.doubts | _when(bool(whole.needs and may_move), Doubt.DIMENSIONS)


def is_doubtful(term: Term) -> bool:
    """Return whether the way in which ``term`` covers the samples is only a guess."""
    return Doubt.VALUE in term.doubts or _is_unknown_size(term)


def _of_reduction(name: str, arguments: Sequence[Term], named: Mapping[str, Term]) -> Doubt:
    """Return the doubts about a reduction.

    One reduction alone needs no known dimensions: if it left the samples, its result would fit no running value. They
    matter when a mean and another reduction follow each other, since either may be the one over the samples.
    """
    first, over = arguments[0], terms.reduction_of(name)
    if not first.needs:
        return Doubt.NONE
    is_mean = over is BatchReduction.MEAN
    rival = Doubt.MAYBE_SUMMED if is_mean else Doubt.MAYBE_AVERAGED
    doubts = first.doubts | _when(rival in first.doubts, Doubt.VALUE)
    if (dimension := terms.dimension_of(arguments, named)) is None:
        is_known = not named  # an unknown keyword may name dimensions
    else:
        is_known = dimension.thing is None or _is_known(dimension.thing)
    is_known |= name in ("bincount", "histc")
    if first.over is not BatchReduction.EACH or (is_known and Doubt.DIMENSIONS not in doubts):
        return doubts
    is_sum = over is BatchReduction.SUM
    return doubts | _when(is_mean, Doubt.MAYBE_AVERAGED) | _when(is_sum, Doubt.MAYBE_SUMMED)


def _of_size(name: str, tensor: Term, rest: Sequence[Term]) -> Doubt:
    """Return the doubts about whether a size of ``tensor`` is the number of samples."""
    if tensor.needs is BatchDependence.SHAPE and tensor.over is BatchReduction.SUM:  # a shape
        return tensor.doubts | _when(name == "len", Doubt.DIMENSIONS)
    is_reduced = tensor.over not in (BatchReduction.EACH, BatchReduction.OTHER)
    is_moved = tensor.is_transposed and Doubt.DIMENSIONS in tensor.doubts
    is_unknown = is_moved or not all(_is_known(dimension.thing) for dimension in rest)
    return _when(is_reduced or (is_unknown and name not in ("numel", "nelement")), Doubt.DIMENSIONS)


def _of_unknown_call(operands: Sequence[Term], result: Term) -> Doubt:
    """Return the doubts about a function that may move the samples, or divide them by their number if it gets that."""
    others = [operand for operand in operands if not _is_unknown_size(operand)]
    if not any(operand.is_per_sample for operand in others):
        return terms.doubts_of(operands)
    may_divide = result.is_per_sample and any(map(_grows_with_batch, others))
    return terms.doubts_of(others) | Doubt.DIMENSIONS | _when(may_divide, Doubt.VALUE)


def _may_cancel_sum(operands: Sequence[Term], *, divides: bool) -> bool:
    """Return whether a product may turn a sum over the samples into a mean, or the reverse, without showing it."""
    left, right = operands[0], operands[-1]
    has_values = any(term.needs is BatchDependence.VALUES for term in operands)
    if has_values and any(_is_unknown_size(term) and _grows_with_batch(term) for term in operands):
        return True
    if divides and (_is_unknown_size(right) or (_grows_with_batch(right) and not left.needs)):
        return True
    has_samples = any(term.needs and term.over is BatchReduction.EACH for term in operands)
    return has_samples and any(map(_grows_with_batch, operands))


def _may_move_samples(name: str, rest: Sequence[Term]) -> bool:
    """Return whether a view or a copy with these arguments may have another first dimension than the samples."""
    first = next(iter(rest[0].items or rest)) if rest else Term()
    if name in ("view", "reshape", "expand"):
        return not (_grows_with_batch(first) or _is(first, -1))
    if name == "permute":
        return not _is(first, 0)
    if name in ("t", "T", "mT", "transpose", "unsqueeze"):
        return not rest or not all(_is_known(term.thing) and not _is(term, 0) for term in rest)
    return False


def _is_known(dimension: object) -> bool:
    """Return whether a ``dim`` argument shows if it includes the samples.

    Without the number of dimensions, -2 may be the first. With -1 beside it, nothing would then be left to reduce.
    """
    dimensions = dimension if isinstance(dimension, (tuple, range)) else (dimension,)
    return bool(dimensions) and all(
        type(at) is int and (at >= -1 or at + 1 in dimensions) for at in dimensions
    )


def _is(term: Term, number: int) -> bool:
    return type(term.thing) is int and term.thing == number


def _is_unknown_size(term: Term) -> bool:
    """Return whether ``term`` is computed from a size that may or may not be the number of samples."""
    return term.needs is BatchDependence.SHAPE and Doubt.DIMENSIONS in term.doubts


def _grows_with_batch(term: Term) -> bool:
    """Return whether ``term`` is a sum over the samples, or any function of their number."""
    is_of_count = term.needs is BatchDependence.SHAPE and term.over is BatchReduction.OTHER
    return is_of_count or (bool(term.needs) and term.over is BatchReduction.SUM)


def _when(condition: bool, doubts: Doubt) -> Doubt:
    return doubts if condition else Doubt.NONE
