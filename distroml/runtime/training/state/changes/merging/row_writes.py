"""Records which rows of a large tensor (a ``Table``) a step writes, to avoid comparing all rows afterwards.

This is only an optimization: ``Table`` also detects writes that are not recorded here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from distroml.runtime.training.state.changes.merging.tables import Table
from distroml.runtime.training.torch_compat import has_storage

_BY_SUBSCRIPT = ("__setitem__", "index_put_")
_BY_DIMENSION = ("index_copy_", "index_add_", "index_fill_", "scatter_", "scatter_add_")


class RowWrites(TorchFunctionMode):
    """A torch function mode that notifies ``tables`` of indexed writes along their first dimension."""

    def __init__(self, tables: Sequence[Table]) -> None:
        self._tables = tables

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        name = "" if torch.compiler.is_compiling() else getattr(func, "__name__", "")
        if name in _BY_SUBSCRIPT or name in _BY_DIMENSION:
            table = self._table_of(args[0])
            if table is not None and (rows := _rows(name, args)) is not None:
                with table.writing(rows):
                    return func(*args, **(kwargs or {}))
        return func(*args, **(kwargs or {}))

    def _table_of(self, target: Tensor) -> Table | None:
        for table in self._tables:
            present = table.shared.present()
            if target is present or (_is_plain(target) and target.is_set_to(present)):
                return table
        return None


def _rows(name: str, args: Sequence[Any]) -> Tensor | None:
    """Return the indices of the first dimension that a call writes to; None if it selects them in another way."""
    if len(args) < 3 or (name in _BY_DIMENSION and args[1] != 0):
        return None
    index = args[2] if name in _BY_DIMENSION else args[1]
    index = index[0] if isinstance(index, tuple) and index else index
    if isinstance(index, slice) and index != slice(None):
        start, stop, step = index.indices(len(args[0]))
        return torch.arange(start, max(start, stop), abs(step))
    if all(type(row) is int for row in (index if isinstance(index, list) else [index])):
        return torch.tensor(index, dtype=torch.int64)
    return index if _is_plain(index) and index.dtype in (torch.int64, torch.int32) else None


def _is_plain(value: Any) -> bool:
    """Return whether a value is a plain CPU tensor with storage, which tensors inside ``vmap`` do not have."""
    return type(value) is Tensor and value.is_cpu and has_storage(value)
