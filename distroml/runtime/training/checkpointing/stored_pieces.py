"""Converts a rank's pieces of a sharded state to stored form: each tensor region once, under a unique name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.whole_tensors import stored_name
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


def stored_pieces(pieces: Sequence[StateBlob]) -> StateBlob:
    """Merge the tensors of ``pieces`` into one blob, keyed by their names in the checkpoint.

    The tensors are not copied. Empty regions and non-tensor values are omitted.

    Raises:
        DistroMLError: a tensor does not fit its region, or two pieces hold different bytes for the same region.
    """
    stored = StateBlob({}, {})
    for piece in pieces:
        for name, tensor, region in _parts(piece):
            first = stored.tensors.setdefault(name, tensor)
            if first is not tensor and tensor_view(first) != tensor_view(tensor):
                raise DistroMLError(
                    f"Two pieces of the state differ in '{name}', which they share."
                )
            if not region.is_whole:
                stored.regions[name] = region
    return stored


def _parts(piece: StateBlob) -> Iterator[tuple[str, Tensor, Region]]:
    for name, tensor in piece.tensors.items():
        region = piece.regions.get(name) or Region.whole(tensor.shape)
        if region.sizes != tuple(tensor.shape) or not region.is_inside:
            raise DistroMLError(f"'{name}' of shape {list(tensor.shape)} cannot be {region}.")
        if region.numel:
            yield stored_name(name, region), tensor, region
        elif 0 in region.shape:  # an empty tensor has only empty regions, but must still be saved
            yield name, tensor.new_empty(region.shape), Region.whole(region.shape)
