"""Pure classification of error messages by whether a GPU may be at fault.

Scripts report errors only as text. Every GPU library error is suspect unless programs are known to cause it: a false
alarm costs a probe, but a missed fault leaves a broken GPU in use.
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
    # Resource exhaustion and contention.
    r"out of memory|ALLOC_FAILED|too many resources|busy or unavailable"
    # Bugs in kernels and API calls.
    r"|device-side assert triggered|illegal (memory access|instruction)|misaligned address|hardware stack error"
    r"|invalid (argument|configuration|device (ordinal|function)|resource handle|program counter)"
    r"|_STATUS_(INVALID_VALUE|NOT_SUPPORTED|NOT_INITIALIZED|ARCH_MISMATCH)|operation not (permitted|supported)"
    r"|during capture|CUDA error: initialization error"
    # Installation problems.
    r"|no kernel image|driver version is insufficient|unsupported (toolchain|display driver)"
    r"|forward compatibility|system not yet initialized",
    re.IGNORECASE,
)
MAX_CHARACTERS: Final = 200


def device_error_in(text: str) -> str | None:
    """Return the first line of ``text`` that suggests a GPU fault, or None.

    The result is also None if any line shows a program bug, exhausted resources or a broken installation. For example,
    all calls fail once a program has corrupted its GPU context.
    """
    lines = [line.strip() for line in text.splitlines()]
    suspect_lines = [line for line in lines if _OF_THE_DEVICE.search(line)]
    if not suspect_lines or any(map(_NOT_ITS_FAULT.search, lines)):
        return None
    return suspect_lines[0][:MAX_CHARACTERS]
