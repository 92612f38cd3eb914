"""``Dataset.collate`` for samples that no transform has changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, final

from distroml.runtime.datasets.reading.collating import collate, dtypes_of
from distroml.runtime.datasets.reading.member import Member


@final
class TypedCollate:
    """For samples as these datasets give them: a field has the same type in every batch."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._dtypes = dtypes_of(members)

    def __call__(self, samples: Sequence[Any]) -> Any:
        return collate(samples, self._dtypes)

    def columns(self, values: Mapping[str, Sequence[Any]]) -> dict[str, Any]:
        """The same batch, from the values of each field."""
        return {name: collate(some, self._dtypes.get(name)) for name, some in values.items()}
