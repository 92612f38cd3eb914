"""Connection setup between the GPUs of ranks that are already training."""

from __future__ import annotations

import queue
from collections.abc import Callable
from concurrent.futures import Future, wait

import msgspec

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup

POLL_S = 0.005


def connect(devices: DeviceGroup, group: RankGroup, gather: Callable[[bytes], list[bytes]]) -> None:
    """Open ``devices`` on all ranks, exchanging their rendezvous keys through ``gather``.

    Nodes relay keys only until a rank trains, and which GPU a script uses is not known before that.

    Raises:
        CollectiveBroken: a rank is gone, or the GPUs did not connect in time.
    """
    published: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()
    opened: Future[None] = Future()

    def open_devices() -> None:
        try:
            devices.open()
            opened.set_result(None)
        except BaseException as error:
            opened.set_exception(error)

    group.store.publish_with(lambda key, value: published.put((key, value)))
    group.threads.start(open_devices, "in-place-connect")
    while True:
        if is_open := bool(wait([opened], POLL_S).done):
            opened.result()
        own_keys = dict(published.get() for _ in range(published.qsize()))
        rows = gather(msgspec.msgpack.encode((is_open, own_keys)))
        reports = [msgspec.msgpack.decode(row, type=tuple[bool, dict[str, bytes]]) for row in rows]
        if all(has_opened for has_opened, _ in reports):
            return
        for _, keys in reports:
            group.store.feed(keys)
