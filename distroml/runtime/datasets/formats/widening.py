"""Widens numbers to their field's type, such as a JSON ``1`` in a column of floats."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from distroml.runtime.datasets.formats.interface import Rows, Sample, View
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.schema.value_types import LIST, NUMBERS

_EXACT_IN_FLOAT = 2**53


def widened(rows: Rows, fields: Iterable[Field]) -> Rows:
    items = {
        field.name: field.detail.item
        for field in fields
        if field.detail and field.detail.name != LIST
    }
    dtypes = {
        name: np.dtype(item.name)
        for name, item in items.items()
        if item.is_widened and item.name in NUMBERS
    }

    def get(row: int) -> Sample:
        sample = rows[row]
        for name, dtype in dtypes.items():
            value = sample.get(name)
            if type(value) is int and dtype.kind == "f" and abs(value) <= _EXACT_IN_FLOAT:
                sample[name] = float(value)
            elif type(value) is np.ndarray and np.can_cast(value.dtype, dtype):
                sample[name] = value.astype(dtype, copy=False)
        return sample

    return View(rows, get) if dtypes else rows
