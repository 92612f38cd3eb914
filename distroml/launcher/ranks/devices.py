"""Resolution of ``--nproc-per-node`` to a number of ranks, and of ``--numa-binding`` to their CPUs.

The user's torch decides both, since each release and vendor does so differently. It runs in a subprocess, so that the
launcher holds neither its memory nor a device.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any, Final

from distroml.errors import InvalidSpec
from distroml.launcher.console import say

_COUNT: Final = """
from torch.distributed.run import determine_local_world_size
answer = determine_local_world_size(sys.argv[1])
"""
_BIND: Final = """
from inspect import signature
from torch.numa.binding import AffinityMode, NumaOptions, _get_logical_cpus_to_bind_to as cpus_of
options = NumaOptions(AffinityMode(sys.argv[1]))
index = "device_index" if "device_index" in signature(cpus_of).parameters else "gpu_index"  # before 2.14
answer = [sorted(cpus_of(**{index: gpu}, numa_options=options)) for gpu in range(int(sys.argv[2]))]
"""


class _NoAnswer(Exception):
    """Torch has failed, with this error."""


def count_ranks(wanted: int | str) -> int:
    """Return the number of ranks for ``--nproc-per-node``, which is a number or a device type such as "gpu".

    Raises:
        InvalidSpec: there are no such devices.
    """
    try:
        return wanted if isinstance(wanted, int) else int(_ask_torch(_COUNT, wanted))
    except _NoAnswer as why:
        raise InvalidSpec(f"--nproc-per-node {wanted}: {why}. Give a number instead.") from None


def cpus_of_ranks(binding: str | None, ranks: int) -> list[tuple[int, ...]]:
    """Return the CPUs of each local rank for ``--numa-binding``, or an empty list if the ranks are not bound."""
    if binding is None:
        return []
    try:
        return [tuple(cpus) for cpus in _ask_torch(_BIND, binding, str(ranks))]
    except _NoAnswer as why:
        say(f"--numa-binding has no effect, since torch cannot locate this host's GPUs: {why}")
        return []


def _ask_torch(code: str, *arguments: str) -> Any:
    """Run code that sets ``answer``, and return that."""
    reply = "print('', json.dumps(answer), sep='\\n', flush=True)\nos._exit(0)"
    result = subprocess.run(
        [sys.executable, "-P", "-c", f"import json, os, sys{code}{reply}", *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )
    if result.returncode != 0:
        raise _NoAnswer(os.fsdecode(result.stderr).strip().rpartition("\n")[2].rstrip("."))
    return json.loads(result.stdout.splitlines()[-1])
