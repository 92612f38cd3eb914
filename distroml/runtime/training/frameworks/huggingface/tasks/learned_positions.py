"""Limits a language model's head to the positions that have a label.

Prompts and padding are often most of a batch, and with a large vocabulary their logits take more memory than anything else.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import transformers
from torch import Tensor, nn

from distroml.runtime.training.step.weighting.shares import IGNORED


def learned_positions(labels: Tensor) -> Tensor | None:
    """Return the flat indices of labeled positions, padded with ignored ones to shape [batch, columns].

    Return None if no position would be skipped.
    """
    rows, length = labels.shape
    is_ignored = (labels == IGNORED).flatten()
    columns = max(1, math.ceil(int((~is_ignored).sum()) / rows))
    if columns == length:
        return None
    return is_ignored.argsort(stable=True)[: rows * columns].view(rows, columns)


@contextmanager
def logits_only_at(positions: Tensor | None, model: Any, labels: Tensor) -> Iterator[None]:
    """Compute logits only at ``positions`` if the model supports it. The logits' shape shows whether it did."""
    if positions is None or (head := _head_of(model)) is None:
        yield
        return

    def select(_: nn.Module, inputs: tuple[Any, ...]) -> Tensor | None:
        if len(inputs) != 1 or inputs[0].shape[:-1] != labels.shape:
            return None
        selected = inputs[0].flatten(0, 1).index_select(0, positions.flatten())
        return selected.unflatten(0, positions.shape)

    with head.register_forward_pre_hook(select):
        yield


def _head_of(model: Any) -> nn.Module | None:
    """Return the output head if the model accepts ``logits_to_keep``, which implies a position-wise head."""
    for module in model.modules() if isinstance(model, nn.Module) else ():
        if isinstance(module, transformers.PreTrainedModel):
            can_skip = "logits_to_keep" in inspect.signature(type(module).forward).parameters
            return module.get_output_embeddings() if can_skip else None
    return None
