"""Layers that keep their weight in another form than files have it, as quantized ones do."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, Final

from torch import Tensor

WEIGHT: Final = "weight"


class EncodedLayer(ABC):
    """A module whose ``state_dict`` has other tensors in place of ``weight``. All names are relative to the module."""

    stored_names: tuple[str, ...]
    """The tensors that a file has beside ``weight`` if that is encoded already."""
    encoded_names: tuple[str, ...]
    """The module's own tensors that stand for the weight."""

    @abstractmethod
    def encode(self, stored: Mapping[str, Any]) -> dict[str, Any]:
        """Return values for ``encoded_names`` from a file's ``weight`` and its ``stored_names``. Either may be ``Computed``.

        Tensors that do not fit are returned as they are, so that the loader names them.
        """

    @abstractmethod
    def decode(self, encoded: Mapping[str, Tensor]) -> Tensor:
        """Return the weight that these values of ``encoded_names`` stand for."""
