"""A serverless key-value store through which the ranks of a generation exchange their addresses.

Gloo wants a key-value store to exchange addresses through. Here ``set`` publishes to the agent, which passes keys
on to the other ranks' agents with its reports, and their keys come back through ``feed``. So there is no TCP store,
no port to agree on and no host whose death takes the rendezvous with it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta

import torch.distributed as c10d

from distroml.runtime.control.protocol import rendezvous_prefix

RENDEZVOUS_TIMEOUT_S = 120.0
"""How long to wait for the other ranks' addresses; they may still be importing or reading data."""


class CollectiveBroken(RuntimeError):
    """A collective or the rendezvous failed, because another rank was lost or the job is restarting.

    This is not a fault of this rank's code, and the worker process survives it. An adapter must not catch it: the runtime
    recovers, and then calls ``set_up`` again.
    """


class NoStateHolder(CollectiveBroken):
    """No rank has the state that the generation was to resume from."""


class RendezvousStore(c10d.Store):
    """A c10d store that relays keys over the control link, under a prefix for the generation.

    Args:
        generation: keys of any other generation are never seen.
        publish: hands (key, value) to the agent, which relays it to the other ranks.
    """

    def __init__(self, generation: int, publish: Callable[[str, bytes], None]) -> None:
        super().__init__()
        self._prefix = rendezvous_prefix(generation)
        self._publish = publish
        self._values: dict[str, bytes] = {}
        self._changed = threading.Condition()
        self._aborted = False
        self.patience_s = 0.0
        """Extra time added to the timeout of each wait."""

    def feed(self, keys: dict[str, bytes]) -> None:
        """Store keys that other ranks have published, ignoring those of other generations."""
        with self._changed:
            self._values |= {k: v for k, v in keys.items() if k.startswith(self._prefix)}
            self._changed.notify_all()

    def publish_with(self, publish: Callable[[str, bytes], None]) -> None:
        """Publish future keys through ``publish`` instead of the agent."""
        self._publish = publish

    def abort(self) -> None:
        """Make every present and future wait raise ``CollectiveBroken``."""
        with self._changed:
            self._aborted = True
            self._changed.notify_all()

    # --- called by Gloo, from C++ ------------------------------------------------------------------------------

    def set(self, key: str, value: bytes | str) -> None:
        value = value if isinstance(value, bytes) else value.encode()
        self.feed({self._prefix + key: value})
        self._publish(self._prefix + key, value)

    def get(self, key: str) -> bytes:
        self.wait([key])
        return self._values[self._prefix + key]

    def wait(
        self, keys: list[str], timeout: timedelta = timedelta(seconds=RENDEZVOUS_TIMEOUT_S)
    ) -> None:
        wanted = [self._prefix + key for key in keys]
        timeout += timedelta(seconds=self.patience_s)
        with self._changed:
            complete = self._changed.wait_for(
                lambda: self._aborted or all(key in self._values for key in wanted),
                timeout.total_seconds(),
            )
            if self._aborted:
                raise CollectiveBroken("the rendezvous was aborted")
            if not complete:
                missing = [key for key in wanted if key not in self._values]
                raise CollectiveBroken(
                    f"no address of other ranks within {timeout.total_seconds():g} s: {missing}"
                )

    def check(self, keys: list[str]) -> bool:
        with self._changed:
            return all(self._prefix + key in self._values for key in keys)

    def set_timeout(self, timeout: timedelta) -> None:
        """Do nothing, since each wait has its own timeout."""
