"""``ChangeCheck``: refuses changes to gathered parameters, which the pieces would never know of."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.strategies.sharding.transport import Transport

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class ChangeCheck:
    """On a GPU the answers stay there until ``conclude``, since reading one makes the host wait."""

    def __init__(self) -> None:
        self._differs: dict[str, Tensor] = {}

    def compare(self, name: str, now: Tensor, held: Tensor) -> None:
        """Compare a part of a gathered parameter with the piece's.

        Raises:
            DistroMLError: they differ, and are on the host.
        """
        if not now.is_cpu:
            differs, before = _bits(now).ne(_bits(held)).any(), self._differs.get(name)
            self._differs[name] = differs if before is None else before | differs
        elif not (now.equal(held) or now.allclose(held, 0, 0, equal_nan=True)):
            raise _changed(name)

    def conclude(self, transport: Transport) -> None:
        """Wait for the GPU, and read all answers with that one wait.

        Raises:
            DistroMLError: a parameter was changed.
        """
        differs, self._differs = self._differs, {}
        if not differs:
            transport.wait()
            return
        answers = transport.read(torch.stack(list(differs.values())))
        for name, has_changed in zip(differs, answers.tolist(), strict=True):
            if has_changed:
                raise _changed(name)

    def clear(self) -> None:
        """Forget the answers of a computation that was cut short."""
        self._differs = {}


def _bits(values: Tensor) -> Tensor:
    """In which NaN equals itself."""
    real = torch.view_as_real(values) if values.is_complex() else values
    return real.view(_INTEGERS[real.itemsize])


def _changed(name: str) -> DistroMLError:
    return DistroMLError(
        f"The parameter '{name}' was changed by something other than an optimizer. Under fsdp that reaches only a copy, and "
        "would be lost. Use distributed.strategy: data_parallel."
    )
