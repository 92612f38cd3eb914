"""Lets ranks wait for one that is still building its model, for as long as the coordinator sees it advance."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta

from distroml.runtime.control.protocol import address_key, rendezvous_prefix
from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S
from distroml.runtime.training.communication.rendezvous import RendezvousStore


class PatientStore(RendezvousStore):
    """A rendezvous store that blocks after publishing this rank's address until all ranks have published theirs.

    Gloo's timeouts, which also apply to each connection, therefore start only when the last rank arrives. If the
    startup stalls, the coordinator aborts the wait.
    """

    def __init__(
        self, generation: int, world_size: int, publish: Callable[[str, bytes], None]
    ) -> None:
        super().__init__(generation, publish)
        prefix = rendezvous_prefix(generation)
        self._addresses = [
            address_key(generation, rank).removeprefix(prefix) for rank in range(world_size)
        ]

    def set(self, key: str, value: bytes | str) -> None:
        super().set(key, value)
        if key in self._addresses:
            self.wait(self._addresses, timedelta(seconds=SLOWEST_TIMEOUT_S))
