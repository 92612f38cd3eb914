"""This process's progress in its process groups, from torch's Flight Recorder.

Only the groups that the script has made through ``torch.distributed`` count, so those of DistroML itself do not. A
recovery in place makes the script's collectives in such a group, and reports a GPU's pending one itself.
"""

from __future__ import annotations

import math
import os
import re
import sys
import time

from .. import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Container
    from types import FrameType
    from typing import Any

SIZE_VARIABLES = ("TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE")
SIZE = "2000"
"""The number of collectives that newer versions of torch record by default."""
TIMING_VARIABLES = ("TORCH_NCCL_ENABLE_TIMING", "NCCL_ENABLE_TIMING")
ORDERED_LAUNCHES = "CUDA_DEVICE_MAX_CONNECTIONS"
"""Megatron and others set this, so that collectives overlap with other kernels. Events with timing undo that overlap."""
MAX_GROUPS = 16
BEFORE, AFTER = 2, 4
"""How many collectives are reported before the first pending one, and from that one on."""
_put_variable = os.putenv
"""The original function. ``Imports`` counts calls of its wrapper as the script's, and then preloads fewer libraries."""
_C10D = "torch.distributed.distributed_c10d"
_PEER = r"(?:->|<-)(\d+)$"
"""The end of the name of one of NCCL's sends or receives, with the peer's rank in the group."""
_ELEMENT_BYTES = {"Byte": 1, "Char": 1, "Bool": 1, "Half": 2, "BFloat16": 2, "Double": 8, "Long": 8}
pending_in_place: Callable[[], tuple[int, bool] | None] = type(None)
"""Returns the number of the late exchange of a recovery in place, if it has one, and whether the GPU has started it."""


def switch_on() -> None:
    """Make torch record its collectives and when a GPU starts each, unless the user has chosen otherwise.

    A start costs one more event in the stream. Torch neither records nor queries those of a CUDA graph.
    """
    if not any(name in os.environ for name in SIZE_VARIABLES):
        # Torch reads it natively, and the script sees no change.
        _put_variable(SIZE_VARIABLES[0], SIZE)
    if not any(name in os.environ for name in (*TIMING_VARIABLES, ORDERED_LAUNCHES)):
        _put_variable(TIMING_VARIABLES[0], "1")


def members_by_group() -> dict[str, list[int]]:
    """Return the global ranks of each process group that this process belongs to, by its name."""
    world = getattr(sys.modules.get(_C10D), "_world", None)
    ranks = dict(getattr(world, "pg_group_ranks", {}))
    names = dict(getattr(world, "pg_names", {}))
    return {str(name): list(ranks[group]) for group, name in names.items() if group in ranks}


def _wrappers_timeouts_s() -> dict[str, float]:
    """Return the timeout that the script has given each group that DistroML wraps, by its name."""
    names = dict(getattr(getattr(sys.modules.get(_C10D), "_world", None), "pg_names", {}))
    wrappers = ((name, group) for group, name in names.items() if hasattr(group, "note_timeout"))
    return {str(name): group.timeout.total_seconds() for name, group in wrappers}


def progress(members: dict[str, list[int]], background: Container[str]) -> dict[str, Any]:
    """Return the ``summary`` of this process's collectives, and its GPU if that keeps them waiting. This may block."""
    index = _own_gpu()
    if index is None:
        return summary(recorded(), members, background, _wrappers_timeouts_s())
    cuda = sys.modules["torch"].cuda
    with cuda.device(index):  # the queries of events must open no other GPU
        found = summary(recorded(), members, background, _wrappers_timeouts_s())
    if pending := pending_in_place():
        number, has_started = pending
        own = {"entered": number, "completed": number - 1, "has_started": has_started}
        found["groups"].insert(0, {"name": "nccl:in place", **own})
    if lags_behind(found["groups"]):
        found.update(device=f"cuda:{index}", gpu=f"GPU-{cuda.get_device_properties(index).uuid}")
    return found


def _own_gpu() -> int | None:
    """Return the index of the GPU that this process uses, or None if it has none or that is not clear."""
    torch: Any = sys.modules.get("torch")
    if (
        _C10D not in sys.modules
        or "torch.cuda" not in sys.modules
        or not torch.cuda.is_initialized()
    ):
        return None
    # The current device is each thread's own, and many scripts open GPU 0 besides theirs.
    used = list(filter(torch._C._cuda_hasPrimaryContext, range(torch.cuda.device_count())))
    used = [index for index in used if str(index) == os.environ.get("LOCAL_RANK")] or used
    return used[0] if len(used) == 1 else None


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
    entries: list[dict[str, Any]],
    members: dict[str, list[int]],
    background: Container[str],
    timeouts_s: dict[str, float] | None = None,
) -> dict[str, Any]:
    """Condense entries into the progress of each group, the last used first, and the peers of pending messages.

    Args:
        background: the ids of the threads whose collectives the training need not wait for.
        timeouts_s: the timeouts that count instead of the recorded ones, by the group's name.
    """
    by_group: dict[tuple[str, str], dict[int, dict[str, Any]]] = {}
    peers: dict[tuple[str, int], set[int]] = {}
    entered_ns, size = 0, max(map(len, members.values()), default=0)
    for entry in entries:
        name, description = entry["process_group"]
        if name not in members and description != "default_pg":  # which may be destroyed by now
            continue
        is_over = entry["retired"] or entry["state"] == "completed"
        is_pending = not is_over and entry.get("thread_id") not in background
        batch = name, entry.get("p2p_seq_id", 0)
        if is_over and entry["profiling_name"] == "nccl:coalesced":
            peers.pop(batch, None)  # the entries of its single messages never end
        if not entry["is_p2p"]:
            entered_ns = entry["time_created_ns"]
            # Each backend of a group counts by itself, and a group that is made anew starts over.
            key = name, entry["profiling_name"].partition(":")[0]
            number, earlier = entry["collective_seq_id"], by_group.pop(key, {})
            by_group[key] = {} if number == 1 else earlier
            by_group[key][number] = {**entry, "is_pending": is_pending}
        elif is_pending and (peer := re.search(_PEER, entry["profiling_name"])):
            peers.setdefault(batch, set()).update(members.get(name, [])[int(peer[1]) :][:1])
    groups, waits_s, timeouts_s = [], [], timeouts_s or {}
    for (name, backend), by_number in reversed(by_group.items()):
        ranks = members.get(name, [])
        ranks = [] if len(ranks) == size else ranks
        group = _of_group(by_number, is_ordered=backend == "nccl")
        groups.append({"name": f"{backend}:{name}", "ranks": ranks, **group})
        if pending := by_number.get(group["completed"] + 1):
            waits_s.append(timeouts_s.get(name, pending.get("timeout_ms", 0) / 1000))
    return {
        "groups": groups[:MAX_GROUPS],
        "peers": sorted({peer for some in peers.values() for peer in some}),
        "entered_ago_s": (time.time_ns() - entered_ns) / 1e9,
        "timeout_s": max(waits_s or timeouts_s.values(), default=0.0),
    }


def lags_behind(groups: list[dict[str, Any]]) -> bool:
    """Return whether the process has queued collectives for its GPU, which is not known to have come to any."""
    pending = [g for g in groups if g["completed"] < g["entered"] and g["name"].startswith("nccl:")]
    return bool(pending) and not any(group["has_started"] for group in pending)


def peers_in(innermost: FrameType | None) -> list[int]:
    """Return the rank that a stack's ``send`` or ``recv`` waits for. The Flight Recorder omits those of Gloo."""
    for frame in callers.outwards(innermost):
        if frame.f_code.co_name in ("send", "recv") and frame.f_globals.get("__name__") == _C10D:
            peer = frame.f_locals.get("dst" if frame.f_code.co_name == "send" else "src")
            return [peer] if isinstance(peer, int) else []
    return []


def _of_group(by_number: dict[int, dict[str, Any]], *, is_ordered: bool) -> dict[str, Any]:
    """Condense one group's entries. If they end in order, one that the recorder has lost track of ends with the next."""
    entered = max(by_number)
    ended = (number for number, entry in by_number.items() if entry["retired"] and is_ordered)
    last_ended = max(ended, default=0)
    pending = (n for n, entry in by_number.items() if entry["is_pending"] and n > last_ended)
    first = min(pending, default=entered + 1)
    start = first - BEFORE - (AFTER if first > entered else 0)
    numbers = [number for number in range(start, first + AFTER) if number in by_number]
    recent = [_collective(number, by_number[number]) for number in numbers]
    group = {"entered": entered, "completed": first - 1, "recent": recent}
    if first > entered:
        return group
    is_timed = any(entry.get("time_discovered_started_ns") for entry in by_number.values())
    has_started = by_number[first]["state"] == "started" if is_timed else None
    return {**group, "has_started": has_started, "pending_bytes": _bytes_of(by_number[first])}


def _bytes_of(entry: dict[str, Any]) -> int:
    """Return the size of a collective's inputs or of its outputs, whichever is larger."""

    def total(side: str) -> int:
        tensors = zip(*(entry.get(f"{side}_{part}", ()) for part in ("dtypes", "sizes")))
        return sum(_ELEMENT_BYTES.get(dtype, 4) * math.prod(sizes) for dtype, sizes in tensors)

    return max(total("input"), total("output"))


def _collective(number: int, entry: dict[str, Any]) -> dict[str, Any]:
    tensors = zip(entry["input_dtypes"], entry["input_sizes"])
    described = [f"{dtype.lower()}{list(sizes)}" for dtype, sizes in tensors]
    name = entry["profiling_name"].rpartition(":")[2].replace("all_reduce_barrier", "barrier")
    return {
        "number": number,
        "name": name,
        "tensors": "" if name == "barrier" else ", ".join(described[:2]),
    }
