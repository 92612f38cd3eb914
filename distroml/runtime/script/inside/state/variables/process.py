"""Heuristics for whether a value set before training belongs to the run, or to one process or host."""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Container
from pathlib import PurePath
from typing import Any, NamedTuple

import torch

from distroml.runtime.script.inside.state.edits import credentials, translation
from distroml.runtime.script.inside.state.variables.changes import adopted_names

MAX_SETUP_S = 3600
"""The largest lag behind the monotonic clock, in both processes, at which a float counts as a timestamp."""

_OF_A_PROCESS = "pid ppid fd port rank gpu gpus device devices host hostname node local addr"
_WORDS = frozenset(_OF_A_PROCESS.split())
_DEVICE = re.compile(r"(cuda|xpu|npu|hpu|mps):\d+")
_CHECKPOINT = re.compile(r"checkpoint|ckpt")


class Processes(NamedTuple):
    """Facts about this process and the lost one, used to recognize process-specific values."""

    own_clock_s: float
    lost_clock_s: float
    """The monotonic time in each process when its training loop started."""
    lost_pid: int
    addresses: Container[int]
    """The ids of this process's objects."""


def chosen(name: object, own: Any, lost: Any, processes: Processes) -> Any:
    """Return the value that variable ``name`` should get: this process's (``own``) or the lost one's (``lost``).

    Process-specific values stay, and dicts are merged by key. A missing directory inside the working directory is
    created.
    """
    if is_own_in_any_case(own, lost) or is_of_process(name, own, lost, processes):
        return own
    if issubclass(type(own), dict) and type(lost) is type(own):
        for key, value in list(dict.items(lost)):
            if type(key) is str and dict.__contains__(own, key):
                dict.__setitem__(lost, key, chosen(key, dict.get(own, key), value, processes))
    elif _is_path(own) and _is_path(lost) and os.path.exists(own) and not os.path.exists(lost):
        # The lost path existed on another node. Empty folders in the working directory are not replicated, so recreate
        # those.
        if not (os.path.isdir(own) and PurePath(os.path.abspath(lost)).is_relative_to(os.getcwd())):
            return own
        os.makedirs(lost, exist_ok=True)
    if _is_path(own) and _is_path(lost) and own != lost:
        adopted_names.append((str(own), str(lost)))
    return lost


def is_own_in_any_case(own: Any, lost: Any) -> bool:
    """Return whether a string or path has a credential, or is what the lost one was before or after its translation."""
    if not (_is_path(own) and _is_path(lost)):
        return credentials.is_in(own)
    return credentials.is_in(own) or lost in (own, translation.translated(own))


def is_of_process(name: object, own: Any, lost: Any, processes: Processes) -> bool:
    """Guess whether a variable is process-specific, like a pid, a device or a discovered checkpoint path.

    ``own`` is its value in this process, and ``lost`` its value in the process being replaced.
    """
    words, cls = set(str(name).lower().split("_")), type(own)
    if cls is float:
        clocks = (own, processes.own_clock_s), (lost, processes.lost_clock_s)
        return type(lost) is float and all(
            max(now / 2, now - MAX_SETUP_S) <= value <= now for value, now in clocks
        )
    if cls in (int, bool):
        return (
            bool(words & _WORDS)
            or "hash" in words
            or own == os.getpid()
            or own in processes.addresses
        )
    if cls in (list, tuple, set, dict) and type(first := next(iter(own), None)) in (
        int,
        torch.device,
    ):
        is_devices = type(first) is torch.device or bool(
            words & {"device", "devices", "gpu", "gpus"}
        )
        return is_devices or first in processes.addresses
    if cls is torch.device or (
        cls is str and (_DEVICE.fullmatch(own) or own == socket.gethostname())
    ):
        return True
    if cls is str and words & _WORDS and not words & {"dir", "folder", "path", "file"}:
        return True
    was_found = own is None or lost is None or bool(words & {"last", "latest"})
    is_checkpoint = "resume" in words or (was_found and bool(_CHECKPOINT.search(str(name).lower())))
    return is_checkpoint and (_is_path(own) or _is_path(lost))


def _is_path(value: object) -> bool:
    return type(value) is str or issubclass(type(value), PurePath)
