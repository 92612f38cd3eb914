"""Converts a rank's pieces to their stored form, in which each region appears once under a unique name."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.checkpoint.format.whole_tensors import stored_name
from distroml.runtime.training.state.train_state import StateBlob
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


def stored_pieces(pieces: Sequence[StateBlob]) -> StateBlob:
    """Return the tensors of all ``pieces`` by stored name, uncopied, without empty regions and without values.

    Raises:
        DistroMLError: a tensor does not fit its region, or two pieces have it with different bytes.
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
        elif 0 in region.shape:  # all its regions are empty, and it must not get lost
            yield name, tensor.new_empty(region.shape), Region.whole(region.shape)
