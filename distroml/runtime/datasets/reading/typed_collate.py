"""``Dataset.collate`` for samples that no transform has changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, final

from distroml.runtime.datasets.reading.collating import collate, dtypes_of
from distroml.runtime.datasets.reading.member import Member


@final
class TypedCollate:
    """A collate function for untransformed samples, which gives each field the same dtype in every batch."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._dtypes = dtypes_of(members)

    def __call__(self, samples: Sequence[Any]) -> Any:
        return collate(samples, self._dtypes)

    def columns(self, values: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
        """Collate a batch that is given as one list of values per field."""
        return {name: collate(column, self._dtypes.get(name)) for name, column in values.items()}
