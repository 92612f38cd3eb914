"""Applies a node's ``CUDA_VISIBLE_DEVICES`` to select the GPUs that it may use."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from distroml.model.nodes.gpus import GpuDevice
from distroml.runtime.accelerators.vendors import NVIDIA


class AmbiguousIndexes(Exception):
    """The indexes in ``CUDA_VISIBLE_DEVICES`` may mean different GPUs to CUDA and ``nvidia-smi``."""


def hides_all(environ: Mapping[str, str]) -> bool:
    """Return whether ``CUDA_VISIBLE_DEVICES`` hides all GPUs by being empty or starting with ``-``."""
    value = environ.get(NVIDIA.visibility)
    return value is not None and value.strip()[:1] in ("", "-")


def visible(
    devices: Sequence[GpuDevice], parents: Mapping[str, str], environ: Mapping[str, str]
) -> list[GpuDevice]:
    """Return the devices that ``CUDA_VISIBLE_DEVICES`` selects.

    As in CUDA, entries are indexes or unique UUID prefixes, and parsing stops at the first entry that matches no GPU.

    Args:
        parents: the UUID of each MIG instance's GPU. Selecting that GPU selects all its instances.
    """
    if (value := environ.get(NVIDIA.visibility)) is None:
        return list(devices)
    chosen: set[str] = set()
    by_index = False
    for entry in map(str.strip, value.split(",")):
        uuids = _named(entry, devices, parents)
        if not uuids:
            break
        chosen |= uuids
        by_index |= entry.isdecimal()
    is_mixed = len({device.model.partition(" MIG ")[0] for device in devices}) > 1
    in_bus_order = environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    if by_index and is_mixed and not in_bus_order and len(chosen) < len(devices):
        raise AmbiguousIndexes(
            f"{NVIDIA.visibility}={value} is ambiguous, since CUDA puts the fastest of this host's "
            "different GPUs first: list UUIDs, or set CUDA_DEVICE_ORDER=PCI_BUS_ID"
        )
    return [device for device in devices if device.uuid in chosen]


def _named(entry: str, devices: Sequence[GpuDevice], parents: Mapping[str, str]) -> set[str]:
    if entry.isdecimal():
        return {device.uuid for device in devices if device.index == int(entry)}
    if not entry.startswith(("GPU-", "MIG-")):
        return set()
    owners = {device.uuid: device.uuid for device in devices} | dict(
        parents if entry[0] == "G" else {}
    )
    uuids = {uuid for uuid, owner in owners.items() if owner.startswith(entry)}
    return uuids if len({owners[uuid] for uuid in uuids}) == 1 else set()
