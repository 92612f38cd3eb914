"""Probes this machine's capabilities, so that unsupported faults can be skipped and reported."""

from __future__ import annotations

import tempfile
from pathlib import Path

from msgspec import Struct

from chaos import leftovers, network, storage
from chaos.kinds import Need
from chaos.objects import missing_for_objects
from chaos.processes import own_mark


class Machine(Struct, frozen=True):
    """The capabilities that this machine has, and the reason for each missing one."""

    has: frozenset[Need]
    lacks: dict[Need, str]


async def look(*, namespaces: bool = True, scripts: bool = True) -> Machine:
    """Probe for namespaces, packet delays, tmpfs mounts and the object store's packages.

    Args:
        namespaces, scripts: pass False to report the capability as switched off.
    """
    await leftovers.remove_of_dead_harnesses()
    lacks: dict[Need, str] = {}
    missing = network.missing_for_namespaces() if namespaces else "they were switched off"
    no_delays = ""
    if not missing:
        try:
            no_delays = await network.probe(own_mark())
        except network.NetworkUnusable as error:
            missing = str(error)
    if missing:
        lacks[Need.NAMESPACES] = lacks[Need.DELAYS] = missing
    elif no_delays:
        lacks[Need.DELAYS] = no_delays
    if not can_mount():
        lacks[Need.DISKS] = "file systems can be mounted by root only, and not in every container"
    if no_objects := missing_for_objects():
        lacks[Need.OBJECTS] = no_objects
    if not scripts:
        lacks[Need.SCRIPTS] = "script jobs were switched off"
    return Machine(frozenset(set(Need) - lacks.keys()), lacks)


def can_mount() -> bool:
    """Return whether this process may mount a tmpfs."""
    with tempfile.TemporaryDirectory(prefix="chaos-") as scratch:
        disk = storage.Disk(f"chaos-{own_mark()}-probe", Path(scratch, "probe"), 1)
        disk.make()
        if disk.own:
            storage.unmount(own_mark())
        return disk.own
