"""Rejects in-place changes to gathered parameters, which would never reach the sharded pieces."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.strategies.sharding.transport import Transport

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class ChangeCheck:
    """Detects whether gathered parameters were modified.

    On a GPU the results stay on the device until ``conclude``, since reading them blocks the host.
    """

    def __init__(self) -> None:
        self._differs: dict[str, Tensor] = {}

    def compare(self, name: str, now: Tensor, held: Tensor) -> None:
        """Check that a slice of a gathered parameter (``now``) still equals this rank's stored shard (``held``).

        Raises:
            DistroMLError: CPU tensors differ. For GPU tensors, ``conclude`` raises instead.
        """
        if not now.is_cpu:
            differs, before = _bits(now).ne(_bits(held)).any(), self._differs.get(name)
            self._differs[name] = differs if before is None else before | differs
        elif not (now.equal(held) or now.allclose(held, 0, 0, equal_nan=True)):
            raise _changed(name)

    def conclude(self, transport: Transport) -> None:
        """Wait for the GPU once, and check the results of all comparisons.

        Raises:
            DistroMLError: a parameter was changed.
        """
        differs, self._differs = self._differs, {}
        if not differs:
            transport.wait()
            return
        results = transport.read(torch.stack(list(differs.values())))
        for name, has_changed in zip(differs, results.tolist(), strict=True):
            if has_changed:
                raise _changed(name)

    def clear(self) -> None:
        """Discard the pending results of an interrupted computation."""
        self._differs = {}


def _bits(values: Tensor) -> Tensor:
    """Return a tensor's bits as integers, so that NaN compares equal to itself."""
    real = torch.view_as_real(values) if values.is_complex() else values
    return real.view(_INTEGERS[real.itemsize])


def _changed(name: str) -> DistroMLError:
    return DistroMLError(
        f"The parameter '{name}' was changed by something other than an optimizer. Under fsdp that reaches only a copy, and "
        "would be lost. Use distributed.strategy: data_parallel."
    )
