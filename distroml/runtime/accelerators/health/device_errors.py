"""Tells from the text of an error whether a GPU may be at fault. Pure.

Scripts leave nothing but text. An error of the device's libraries counts unless programs are known to cause it: a false alarm
costs a probe, a missed one leaves a broken GPU in use.
"""

from __future__ import annotations

import re
from typing import Final

_OF_THE_DEVICE: Final = re.compile(
    r"\b(CUDA|HIP)( driver| runtime)? (error|failure)\b|\bTriton Error \[(CUDA|HIP)\]"
    r"|\b(CUBLAS|CUDNN|CUSPARSE|CUSOLVER|HIPBLAS)_STATUS_(EXECUTION_FAILED|INTERNAL_ERROR|MAPPING_ERROR)"
    r"|\bCUDA unknown error|\bCUDA driver initialization failed|\bNo (CUDA|HIP) GPUs are available"
    r"|\bfinds no usable \w+ device|\bUR_RESULT_ERROR_DEVICE_LOST",
    re.IGNORECASE,
)
_NOT_ITS_FAULT: Final = re.compile(
    # Memory, and who else has the device.
    r"out of memory|ALLOC_FAILED|too many resources|busy or unavailable"
    # Kernels, and calls.
    r"|device-side assert triggered|illegal (memory access|instruction)|misaligned address|hardware stack error"
    r"|invalid (argument|configuration|device (ordinal|function)|resource handle|program counter)"
    r"|_STATUS_(INVALID_VALUE|NOT_SUPPORTED|NOT_INITIALIZED|ARCH_MISMATCH)|operation not (permitted|supported)"
    r"|during capture|CUDA error: initialization error"
    # What is installed.
    r"|no kernel image|driver version is insufficient|unsupported (toolchain|display driver)"
    r"|forward compatibility|system not yet initialized",
    re.IGNORECASE,
)
MAX_CHARACTERS: Final = 200


def device_error_in(text: str) -> str | None:
    """The line of ``text`` with an error that a broken GPU may cause; None if there is none.

    Once a program has spoilt its context, all later calls fail too. So one line that blames the program decides.
    """
    lines = [line.strip() for line in text.splitlines()]
    found = [line for line in lines if _OF_THE_DEVICE.search(line)]
    if not found or any(map(_NOT_ITS_FAULT.search, lines)):
        return None
    return found[0][:MAX_CHARACTERS]
