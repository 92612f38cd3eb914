"""What the processes of each host in a network namespace have used, according to ``/proc``."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.processes import cpu_s, reaped_cpu_s
from chaos.processes import marked

_ESTABLISHED = "01"


class Usage(NamedTuple):
    cpu_s: float
    received_bytes: int
    memory_bytes: int
    """The proportional set size, in which processes divide the pages that they share."""
    connections: int
    """The connections with other hosts."""


def usage_by_host(mark: str) -> dict[str, Usage]:
    """Return the usage of each host that has processes with this mark."""
    pids: dict[str, list[int]] = {}
    for process in marked(mark):
        pids.setdefault(process.node, []).append(process.pid)
    return {host: _usage(own) for host, own in pids.items() if host}


def connections_in(table: str) -> int:
    """Count the established connections between two addresses in the text of ``/proc/net/tcp`` or ``tcp6``."""
    rows = (line.split() for line in table.splitlines()[1:])
    return sum(
        state == _ESTABLISHED and near.partition(":")[0] != far.partition(":")[0]
        for _, near, far, state, *_ in rows
    )


def _usage(pids: Sequence[int]) -> Usage:
    seconds, memory_kib = 0.0, 0
    for pid in pids:
        with contextlib.suppress(OSError):  # its parent has its time now
            seconds += cpu_s(pid) + reaped_cpu_s(pid)
            pss = re.search(r"^Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)  # fmt: skip
            memory_kib += int(pss[1]) if pss else 0
    net = Path(f"/proc/{min(pids)}/net")
    received = re.search(r"eth0: *(\d+)", (net / "dev").read_text())
    assert received is not None
    tables = (table.read_text() for table in net.glob("tcp*"))
    return Usage(seconds, int(received[1]), 1024 * memory_kib, sum(map(connections_in, tables)))
