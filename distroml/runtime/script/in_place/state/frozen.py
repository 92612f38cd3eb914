"""Parameters without gradients. A large base model is not copied in each step, but an average of the weights must be."""

from __future__ import annotations

import threading
from collections.abc import Mapping

import torch
from torch import Tensor

from distroml.runtime.script.in_place.state.fingerprint import sample_of
from distroml.runtime.script.snapshots.digests import digests_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


class Frozen:
    """Notices which of these ``parameters`` change from now on.

    One that is moved or overwritten and keeps its values has not changed. Scripts do that on one rank only, as to draw
    samples from the model, and the snapshots of all ranks must still hold the same parameters.
    """

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._lock = threading.Lock()  # a recovery asks from another thread
        self._digests = {name: _digest(one) for name, one in parameters.items()}
        self._watch(parameters)

    def changed(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the names of those that have changed, or are new."""
        with self._lock:
            touched = self._touched(parameters)
            found = {one for one in touched if self._digests.get(one) != _digest(parameters[one])}
            if touched:
                self._watch({name: one for name, one in parameters.items() if name not in found})
            return found

    def _watch(self, parameters: Mapping[str, Tensor]) -> None:
        self._marks = {name: _mark(one) for name, one in parameters.items()}
        self._samples: dict[tuple[torch.device, torch.dtype], dict[str, Tensor]] = {}
        for name, one in parameters.items():
            if one.numel():
                sample = sample_of(one.detach())
                self._samples.setdefault((one.device, one.dtype), {})[name] = sample
        self._first = [_joined(samples) for samples in self._samples.values()]

    def _touched(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the names of those that may have changed, without reading all their elements."""
        found = {name for name, one in parameters.items() if self._marks.get(name) != _mark(one)}
        for samples, first in zip(self._samples.values(), self._first, strict=True):
            if (now := _joined(samples)) != first:
                end = 0
                for name, sample in samples.items():
                    begin, end = end, end + sample.nbytes
                    if now[begin:end] != first[begin:end]:
                        found.add(name)
        return found & parameters.keys()


def _digest(parameter: Tensor) -> bytes:
    form = f"{parameter.shape} {parameter.dtype} {parameter.requires_grad}"
    return form.encode() + digests_of([parameter])[0]


def _mark(parameter: Tensor) -> tuple[int, int, bool]:
    return parameter.data_ptr(), torch_compat.version_of(parameter), parameter.requires_grad


def _joined(samples: dict[str, Tensor]) -> bytes:
    return bytes(tensor_view(torch.cat([*samples.values()])))
