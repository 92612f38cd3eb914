"""Connection setup between the GPUs of ranks that are already training."""

from __future__ import annotations

import queue
from collections.abc import Callable, Collection
from concurrent.futures import Future, wait

import msgspec
import torch

from distroml.common.decoders import decode_msgpack
from distroml.runtime.script.inside.restore.replay.collectives.device_sum import DeviceSum
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.nccl import DeviceGroup

POLL_S = 0.005

_devices: dict[RankGroup, DeviceGroup] = {}
"""The GPU groups that have not been drained. A recovery and the script's collectives share one in each generation."""


def connect(
    group: RankGroup,
    device: torch.device,
    gather: Callable[[bytes], list[bytes]],
    parties: Collection[int] = (),
) -> DeviceGroup:
    """Return the group of the generation's GPUs. All ranks make the first call together, which connects them.

    Only the pairs that sums use are connected, and in addition all pairs of ``parties``.

    Raises:
        CollectiveBroken: a rank is gone, or the GPUs did not connect in time.
    """
    if (devices := _devices.get(group)) is None:
        for former in [known for known in list(_devices) if known.broken]:
            disconnect(former)
        devices = _devices[group] = DeviceGroup(group, device)
        hosts = gather(group.host.encode())
        _open(devices, DeviceSum(devices, device, hosts).peers, group, gather)
    if group.rank in parties:
        devices.open(parties)
    return devices


def disconnect(group: RankGroup) -> None:
    """Close a generation's group if it has connected GPUs, and wait for its kernels to finish."""
    if (devices := _devices.get(group)) is not None:
        group.close()
        devices.drain()
        _devices.pop(group, None)


def release(group: RankGroup) -> None:
    """Free the memory of the generation's GPU group, which no rank will use again. Its Gloo group stays open."""
    if (devices := _devices.pop(group, None)) is not None:
        devices.close()


def _open(
    devices: DeviceGroup, peers: set[int], group: RankGroup, gather: Callable[[bytes], list[bytes]]
) -> None:
    """Open ``devices`` on all ranks, exchanging their rendezvous keys through ``gather``.

    Nodes relay keys only until a rank trains, and which GPU a script uses is not known before that.
    """
    published: queue.SimpleQueue[tuple[str, bytes]] = queue.SimpleQueue()
    opened: Future[None] = Future()

    def open_devices() -> None:
        try:
            devices.open(peers)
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
        reports = [decode_msgpack(row, type=tuple[bool, dict[str, bytes]]) for row in rows]
        if all(has_opened for has_opened, _ in reports):
            return
        for _, keys in reports:
            group.store.feed(keys)
