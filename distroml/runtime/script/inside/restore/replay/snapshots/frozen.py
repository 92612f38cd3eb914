"""Change detection for frozen parameters.

A large base model should not be copied in every step, but a moving average of the weights must be.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

import torch
from torch import Tensor

from distroml.runtime.script.inside.restore.replay.snapshots.fingerprint import sample_of
from distroml.runtime.script.inside.state.capture.digests import digests_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import tensor_view


class Frozen:
    """A detector of changes to the values of frozen parameters.

    A parameter that is moved or overwritten with identical values counts as unchanged. Scripts do that on a single
    rank, for example to sample from the model, and the memory snapshots of all ranks must still hold the same
    parameters.
    """

    def __init__(self, parameters: Mapping[str, Tensor]) -> None:
        self._lock = threading.Lock()  # a recovery calls in from another thread
        self._digests = {name: _digest(parameter) for name, parameter in parameters.items()}
        self._watch(parameters)

    def changed(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the names of the parameters that have changed or are new."""
        with self._lock:
            touched = self._touched(parameters)
            names = {
                name for name in touched if self._digests.get(name) != _digest(parameters[name])
            }
            if touched:
                self._watch(
                    {name: parameter for name, parameter in parameters.items() if name not in names}
                )
            return names

    def _watch(self, parameters: Mapping[str, Tensor]) -> None:
        self._marks = {name: _mark(parameter) for name, parameter in parameters.items()}
        self._samples: dict[tuple[torch.device, torch.dtype], dict[str, Tensor]] = {}
        for name, parameter in parameters.items():
            if parameter.numel():
                sample = sample_of(parameter.detach())
                self._samples.setdefault((parameter.device, parameter.dtype), {})[name] = sample
        self._first = [_joined(samples) for samples in self._samples.values()]

    def _touched(self, parameters: Mapping[str, Tensor]) -> set[str]:
        """Return the names of the parameters that may have changed, without reading all their elements."""
        names = {
            name
            for name, parameter in parameters.items()
            if self._marks.get(name) != _mark(parameter)
        }
        for samples, first in zip(self._samples.values(), self._first, strict=True):
            if (now := _joined(samples)) != first:
                end = 0
                for name, sample in samples.items():
                    begin, end = end, end + sample.nbytes
                    if now[begin:end] != first[begin:end]:
                        names.add(name)
        return names & parameters.keys()


def _digest(parameter: Tensor) -> bytes:
    form = f"{parameter.shape} {parameter.dtype} {parameter.requires_grad}"
    return form.encode() + digests_of([parameter])[0]


def _mark(parameter: Tensor) -> tuple[int, int, bool]:
    return parameter.data_ptr(), torch_compat.version_of(parameter), parameter.requires_grad


def _joined(samples: dict[str, Tensor]) -> bytes:
    return bytes(tensor_view(torch.cat([*samples.values()])))
