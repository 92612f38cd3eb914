"""This process's progress in its process groups, from torch's Flight Recorder.

Only the groups that the script has made through ``torch.distributed`` count, so those of DistroML itself do not.
"""

from __future__ import annotations

import os
import re
import sys
import time

from .. import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container
    from types import FrameType
    from typing import Any

SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
SIZE = "2000"
"""The number of collectives that newer versions of torch record by default."""
MAX_GROUPS = 16
BEFORE, AFTER = 2, 4
"""How many collectives are reported before the first pending one, and from that one on."""
_put_variable = os.putenv
"""The original function. ``Imports`` counts calls of its wrapper as the script's, and then preloads fewer libraries."""
_C10D = "torch.distributed.distributed_c10d"
_PEER = r"(?:->|<-)(\d+)$"
"""The end of the name of one of NCCL's sends or receives, with the peer's rank in the group."""


def switch_on() -> None:
    """Make older versions of torch record their collectives too, unless the user has chosen a size."""
    if not any(name in os.environ for name in SIZE_VARIABLES):
        # Torch reads it natively, and the script sees no change.
        _put_variable(SIZE_VARIABLES[0], SIZE)


def members_by_group() -> dict[str, list[int]]:
    """Return the global ranks of each process group that this process belongs to, by its name."""
    world = getattr(sys.modules.get(_C10D), "_world", None)
    ranks = dict(getattr(world, "pg_group_ranks", {}))
    names = dict(getattr(world, "pg_names", {}))
    return {str(name): list(ranks[group]) for group, name in names.items() if group in ranks}


def recorded() -> list[dict[str, Any]]:
    """Return the Flight Recorder's entries, oldest first. This may block on a GPU's driver."""
    if _C10D not in sys.modules:
        return []
    import pickle

    native = sys.modules["torch"]._C._distributed_c10d
    entries: list[dict[str, Any]] = []
    for name in ("_dump_fr_trace", "_dump_nccl_trace"):
        if dump := getattr(native, name, None):
            # With collectives, without their stack traces, which take seconds, and not only the pending ones.
            entries += pickle.loads(dump(True, False, False)).get("entries", [])
    return sorted(entries, key=lambda entry: entry["time_created_ns"])


def summary(
    entries: list[dict[str, Any]], members: dict[str, list[int]], background: Container[str]
) -> dict[str, Any]:
    """Condense entries into the progress of each group, the last used first, and the peers of pending messages.

    Args:
        background: the ids of the threads whose collectives the training need not wait for.
    """
    by_group: dict[tuple[str, str], dict[int, dict[str, Any]]] = {}
    peers, entered_ns, size = set(), 0, max(map(len, members.values()), default=0)
    for entry in entries:
        name, description = entry["process_group"]
        if name not in members and description != "default_pg":  # which may be destroyed by now
            continue
        is_over = entry["retired"] or entry["state"] == "completed"
        is_pending = not is_over and entry.get("thread_id") not in background
        if not entry["is_p2p"]:
            entered_ns = entry["time_created_ns"]
            # Each backend of a group counts by itself, and a group that is made anew starts over.
            key = name, entry["profiling_name"].partition(":")[0]
            number, earlier = entry["collective_seq_id"], by_group.pop(key, {})
            by_group[key] = {} if number == 1 else earlier
            by_group[key][number] = {**entry, "is_pending": is_pending}
        elif is_pending and (peer := re.search(_PEER, entry["profiling_name"])):
            peers.update(members.get(name, [])[int(peer[1]) :][:1])
    groups = []
    for (name, backend), by_number in reversed(by_group.items()):
        ranks = members.get(name, [])
        ranks = [] if len(ranks) == size else ranks
        groups.append({"name": f"{backend}:{name}", "ranks": ranks, **_progress(by_number)})
    entered_ago_s = (time.time_ns() - entered_ns) / 1e9
    return {"groups": groups[:MAX_GROUPS], "peers": sorted(peers), "entered_ago_s": entered_ago_s}


def peers_in(innermost: FrameType | None) -> list[int]:
    """Return the rank that a stack's ``send`` or ``recv`` waits for. The Flight Recorder omits those of Gloo."""
    for frame in callers.outwards(innermost):
        if frame.f_code.co_name in ("send", "recv") and frame.f_globals.get("__name__") == _C10D:
            peer = frame.f_locals.get("dst" if frame.f_code.co_name == "send" else "src")
            return [peer] if isinstance(peer, int) else []
    return []


def _progress(by_number: dict[int, dict[str, Any]]) -> dict[str, Any]:
    entered = max(by_number)
    pending = (number for number, entry in by_number.items() if entry["is_pending"])
    first = min(pending, default=entered + 1)
    start = first - BEFORE - (AFTER if first > entered else 0)
    numbers = [number for number in range(start, first + AFTER) if number in by_number]
    recent = [_collective(number, by_number[number]) for number in numbers]
    return {"entered": entered, "completed": first - 1, "recent": recent}


def _collective(number: int, entry: dict[str, Any]) -> dict[str, Any]:
    tensors = zip(entry["input_dtypes"], entry["input_sizes"])
    described = [f"{dtype.lower()}{list(sizes)}" for dtype, sizes in tensors]
    name = entry["profiling_name"].rpartition(":")[2].replace("all_reduce_barrier", "barrier")
    return {
        "number": number,
        "name": name,
        "tensors": "" if name == "barrier" else ", ".join(described[:2]),
    }
