"""Pure classification of error messages by whether a GPU or the network may be at fault.

Scripts report errors only as text. Every GPU library error is suspect unless programs are known to cause it: a false
alarm costs a probe, but a missed fault leaves a broken GPU in use.
"""

from __future__ import annotations

import functools
import re
from typing import Final

_OF_THE_DEVICE: Final = re.compile(
    r"\b(CUDA|HIP)( driver| runtime)? (error|failure)\b|\bTriton Error \[(CUDA|HIP)\]"
    r"|\b(CUBLAS|CUDNN|CUSPARSE|CUSOLVER|HIPBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR|MAPPING_ERROR)"
    r"|\bCUDA unknown error|\bCUDA driver initialization failed|\bNo (CUDA|HIP) GPUs are available"
    r"|\bfinds no usable \w+ device|\bUR_RESULT_ERROR_DEVICE_LOST"
    r"|\buncorrectable (ECC|NVLink) error|\bfallen off the bus|\bGPU[ _]is[ _]lost"
    r"|\bCUDA_ERROR_(ECC_UNCORRECTABLE|NVLINK_UNCORRECTABLE|LAUNCH_FAILED)",
    re.IGNORECASE,
)
_OF_THE_NETWORK: Final = re.compile(
    r"\bDist(Network|Store|Backend)Error\b"
    # NCCL, and torch's threads that watch it.
    r"|\b[NR]CCL (error|communicator was aborted)|\bnccl(Remote|System|Internal)Error"
    r"|collective operation timeout|watchdog (got stuck|thread terminated)|\bNET/(IB|OFI|Socket) ?: .*error"
    r"|Terminating the process after attempting to dump debug info"
    # Gloo, and torch's store.
    r"|gloo/transport/|\bgloo::(Io|Timeout)Exception|\bGloo connectFullMesh failed|\bSocket Timeout"
    r"|Timed out waiting \d+ms for (send|recv) operation|failed to pass monitoredBarrier"
    # The kernel. A refused connection or a broken pipe more often means a wrong address or a closed reader.
    r"|connection (reset|closed) by (remote )?peer|connection timed out|no route to host"
    r"|network is (unreachable|down)",
    re.IGNORECASE,
)
_NOT_ITS_FAULT: Final = re.compile(
    # Resource exhaustion and contention.
    r"out of memory|ALLOC_FAILED|too many resources|busy or unavailable"
    # Bugs in kernels and API calls.
    r"|device-side assert triggered|illegal (memory access|instruction)|misaligned address|hardware stack error"
    r"|invalid (argument|configuration|device (ordinal|function)|resource handle|program counter)"
    r"|_STATUS_(INVALID_VALUE|NOT_SUPPORTED|NOT_INITIALIZED|ARCH_MISMATCH)|operation not (permitted|supported)"
    r"|during capture|CUDA error: initialization error"
    r"|\bAssertionError\b|\bAssertion .* failed"
    # Installation problems.
    r"|no kernel image|driver version is insufficient|unsupported (toolchain|display driver)"
    r"|forward compatibility|system not yet initialized",
    re.IGNORECASE,
)
_MISUSED_NETWORK: Final = re.compile(
    r"invalid usage|ncclInvalid|Duplicate GPU detected|EADDRINUSE|address already in use"
    # Gloo's checks of its arguments, such as tensors whose sizes differ between ranks.
    r"|EnforceNotMet|\[enforce fail",
    re.IGNORECASE,
)
TIMED_OUT: Final = re.compile(
    r"Timed out waiting \d+ms for|collective operation timeout|failed to pass monitoredBarrier"
    r"|wait timeout after \d+ms|Timed out after \d+ seconds waiting for clients|Socket Timeout"
    r"|Operation timed out!"
)
"""The errors with which Gloo, NCCL's watchdog and torch's store give up waiting for other ranks."""
MAX_CHARACTERS: Final = 200
MAX_REMEMBERED: Final = 8192
"""The texts whose results are kept. The leader reads the errors of all ranks in each turn, until it has decided."""


@functools.lru_cache(MAX_REMEMBERED)
def device_error_in(text: str) -> str | None:
    """Return the first line of ``text`` that suggests a GPU fault, or None.

    The result is also None if any line shows a program bug, exhausted resources or a broken installation. For example,
    all calls fail once a program has corrupted its GPU context.
    """
    return _first_line(_OF_THE_DEVICE, text)


@functools.lru_cache(MAX_REMEMBERED)
def network_error_in(text: str) -> str | None:
    """Return the first line of ``text`` that shows a failed connection or collective, or None.

    As for devices, the result is None if any line shows a program bug. The failure of a peer causes such errors too.
    """
    return None if _MISUSED_NETWORK.search(text) else _first_line(_OF_THE_NETWORK, text)


def is_error_of_nccl(text: str) -> bool:
    """Return whether ``text`` has an error that NCCL itself has reported, unlike a timeout of torch's watchdog."""
    return "NCCL error" in text


def names_device_or_network(text: str) -> bool:
    """Return whether ``text`` has an error of a device or the network, whoever is at fault."""
    return bool(_OF_THE_DEVICE.search(text) or _OF_THE_NETWORK.search(text))


def _first_line(pattern: re.Pattern[str], text: str) -> str | None:
    lines = [line.strip() for line in text.splitlines()]
    suspect_lines = [line for line in lines if pattern.search(line)]
    if not suspect_lines or any(map(_NOT_ITS_FAULT.search, lines)):
        return None
    return suspect_lines[0][:MAX_CHARACTERS]
