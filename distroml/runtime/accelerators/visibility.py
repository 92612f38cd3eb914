"""Which of its host's GPUs a node may use, by its own ``CUDA_VISIBLE_DEVICES``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from distroml.model.nodes.gpus import GpuDevice
from distroml.runtime.accelerators.vendors import NVIDIA


class AmbiguousIndexes(Exception):
    """CUDA may count the GPUs in another order than ``nvidia-smi``."""


def hides_all(environ: Mapping[str, str]) -> bool:
    """Whether the variable is empty or begins with ``-1``, so that the driver need not be asked."""
    value = environ.get(NVIDIA.visibility)
    return value is not None and value.strip()[:1] in ("", "-")


def visible(
    devices: Sequence[GpuDevice], parents: Mapping[str, str], environ: Mapping[str, str]
) -> list[GpuDevice]:
    """As CUDA reads the variable: indexes or unique prefixes of UUIDs, up to the first entry that names no GPU.

    Args:
        parents: the UUID of each MIG instance's GPU. To name that GPU is to name all its instances.
    """
    if (value := environ.get(NVIDIA.visibility)) is None:
        return list(devices)
    chosen: set[str] = set()
    by_index = False
    for entry in map(str.strip, value.split(",")):
        named = _named(entry, devices, parents)
        if not named:
            break
        chosen |= named
        by_index |= entry.isdecimal()
    is_mixed = len({one.model.partition(" MIG ")[0] for one in devices}) > 1
    in_bus_order = environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
    if by_index and is_mixed and not in_bus_order and len(chosen) < len(devices):
        raise AmbiguousIndexes(
            f"{NVIDIA.visibility}={value} is ambiguous, since CUDA puts the fastest of this host's "
            "different GPUs first: list UUIDs, or set CUDA_DEVICE_ORDER=PCI_BUS_ID"
        )
    return [one for one in devices if one.uuid in chosen]


def _named(entry: str, devices: Sequence[GpuDevice], parents: Mapping[str, str]) -> set[str]:
    if entry.isdecimal():
        return {one.uuid for one in devices if one.index == int(entry)}
    if not entry.startswith(("GPU-", "MIG-")):
        return set()
    owners = {one.uuid: one.uuid for one in devices} | dict(parents if entry[0] == "G" else {})
    named = {uuid for uuid, owner in owners.items() if owner.startswith(entry)}
    return named if len({owners[uuid] for uuid in named}) == 1 else set()
