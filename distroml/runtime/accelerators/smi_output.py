"""Parsers for the output of ``nvidia-smi``, for driver versions 450 and newer."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from distroml.model.nodes.gpus import GpuDevice, GpuSample

FIELDS: Final = (
    "uuid",
    "index",
    "pci.bus_id",
    "memory.total",
    "memory.used",
    "utilization.gpu",
    "utilization.memory",
    "driver_version",
    "ecc.errors.uncorrected.volatile.total",
    "mig.mode.current",
    "compute_cap",
    "gpu_recovery_action",
    "name",
)
"""The fields for ``--query-gpu``, some of which older drivers do not support.

The name comes last because it may contain commas.
"""
NO_DEVICES: Final = "No devices were found"
MIB: Final = 2**20

NO_HANDLE: Final = "Unable to determine the device handle"
"""The error text for a GPU that NVML counts but cannot open."""
_LOST: Final = re.compile(rf"GPU is lost|{NO_HANDLE}|fallen off the bus")
_NEEDS_RESET: Final = "[GPU requires reset]"
_UNKNOWN_FIELD: Final = re.compile(r'Field "([^"]+)" is not a valid field')
_LISTED_GPU: Final = re.compile(r"GPU \d+: .*\(UUID: (GPU-[^)]+)\)")
_LISTED_INSTANCE: Final = re.compile(r"\s+MIG (\S+)\s+Device\s+\d+: \(UUID: (MIG-[^)]+)\)")
_ESCAPE: Final = re.compile(r"\x1b\[[0-9;]*m")


@dataclass(frozen=True, kw_only=True)
class Card:
    """A physical GPU, as described by one row of ``--query-gpu`` output."""

    device: GpuDevice
    sample: GpuSample
    bus_id: str
    driver_version: str
    capability: tuple[int, int] | None
    is_partitioned: bool
    """Whether MIG is enabled, in which case only the GPU's instances can be used."""


def cards(output: str, fields: Sequence[str]) -> list[Card]:
    """Parse ``--query-gpu`` output in ``csv,noheader,nounits`` format, skipping warnings and errors."""
    rows = (line.split(",", len(fields) - 1) for line in output.splitlines())
    records = (
        dict(zip(fields, map(str.strip, row), strict=True))
        for row in rows
        if len(row) == len(fields)
    )
    return [
        _card(row) for row in records if row["uuid"].startswith("GPU-") and row["index"].isdecimal()
    ]


def _card(row: dict[str, str]) -> Card:
    used = _number(row.get("memory.used", ""))
    capability = re.fullmatch(r"(\d+)\.(\d+)", row.get("compute_cap", ""))
    action = _text(row.get("gpu_recovery_action", "")).removeprefix("None")
    return Card(
        device=GpuDevice(
            uuid=row["uuid"],
            index=int(row["index"]),
            model=_text(row["name"]),
            memory_bytes=(_number(row.get("memory.total", "")) or 0) * MIB,
        ),
        sample=GpuSample(
            uuid=row["uuid"],
            utilization_percent=_number(row.get("utilization.gpu", "")),
            memory_busy_percent=_number(row.get("utilization.memory", "")),
            memory_used_bytes=None if used is None else used * MIB,
            ecc_errors=_number(row.get("ecc.errors.uncorrected.volatile.total", "")),
            lost=any(map(reports_lost_gpu, row.values())),
            recovery_action=action or ("Reset" if _NEEDS_RESET in row.values() else ""),
        ),
        bus_id=_text(row.get("pci.bus_id", "")),
        driver_version=_text(row.get("driver_version", "")),
        capability=(int(capability[1]), int(capability[2])) if capability else None,
        is_partitioned=row.get("mig.mode.current") == "Enabled",
    )


def _number(value: str) -> int | None:
    return int(value) if value.isdecimal() else None


def _text(value: str) -> str:
    """Return a field's value, or "" for a placeholder such as ``[N/A]`` or ``[Not Supported]``."""
    return "" if value.startswith("[") or value in ("N/A", "ERR!") else value


def unknown_field(output: str) -> str | None:
    """Return the unsupported field that made the driver reject a query, if any."""
    match = _UNKNOWN_FIELD.search(output)
    return match[1] if match else None


def reports_lost_gpu(output: str) -> bool:
    return _LOST.search(output) is not None


def names_as_lost(output: str, bus_id: str) -> bool:
    """Return whether ``output`` reports the GPU at ``bus_id`` as lost.

    The address is shortened, because its PCI domain has eight digits in queries but four in errors.
    """
    address = bus_id[-len("0000:00:00.0") :].lower()
    lines = filter(reports_lost_gpu, output.splitlines())
    return bool(address) and any(address in line.lower() for line in lines)


def listed(output: str) -> dict[str, dict[str, str]]:
    """Parse ``nvidia-smi -L`` into ``{GPU UUID: {MIG instance UUID: profile}}``."""
    gpus: dict[str, dict[str, str]] = {}
    instances: dict[str, str] = {}
    for line in output.splitlines():
        if gpu := _LISTED_GPU.match(line):
            instances = gpus.setdefault(gpu[1], {})
        elif instance := _LISTED_INSTANCE.match(line):
            instances[instance[2]] = instance[1]
    return gpus


def profile_bytes(profile: str) -> int:
    """Return the nominal memory size of a MIG profile such as ``3g.40gb``.

    Containers are not permitted to read the exact size.
    """
    match = re.search(r"(\d+)gb", profile)
    return int(match[1]) * 10**9 if match else 0


def nvlinks(output: str) -> dict[int, tuple[int, ...]]:
    """Parse ``nvidia-smi topo -m`` into a map from each GPU's index to those of its NVLink peers."""
    rows = [line.split() for line in _ESCAPE.sub("", output).splitlines()]
    header, *matrix = [row for row in rows if row and re.fullmatch(r"GPU\d+", row[0])] or [[]]
    columns = [int(name[3:]) for name in header if re.fullmatch(r"GPU\d+", name)]
    return {
        int(name[3:]): tuple(
            index
            for index, cell in zip(columns, cells, strict=False)
            if re.fullmatch(r"NV\d+", cell)
        )
        for name, *cells in matrix
    }


def cuda_version(output: str) -> str:
    """Parse the newest supported CUDA version from ``nvidia-smi -q``, or return "".

    Drivers 610 and newer label it as the UMD version.
    """
    match = re.search(r"CUDA (?:UMD )?Version\s*:\s*(\d+\.\d+)", output)
    return match[1] if match else ""
