"""The fingerprint of everything that a compiled file depends on, and that torch's own keys may leave out.

Torch builds kernels with ``-march=native``, so their keys are the same on CPUs that cannot run each other's code. The
keys do cover the type of GPU and Triton's version.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_OF_THE_CPU = re.compile(
    r"^(?:vendor_id|cpu family|model|flags|Features|features|CPU implementer|CPU part|cpu|isa)\s*:.*",
    re.MULTILINE,
)
_CPP_LIBRARY = re.compile(r"/(lib(?:std)?c\+\+\.so[.\d]*)$", re.MULTILINE)


def cpu_types(cpuinfo: str) -> list[str]:
    """Return the lines of ``/proc/cpuinfo`` that decide which code a compiler makes, without those that vary."""
    return sorted(set(_OF_THE_CPU.findall(cpuinfo)))


def fingerprint(torch: Any) -> str:
    """Return the fingerprint of this process's torch, Python, CPU, compiler and system libraries."""
    compiler = shutil.which(os.environ.get("CXX", "g++"))
    parts = (
        str(torch.__version__),
        torch.version.git_version,
        torch.backends.cpu.get_cpu_capability(),
        sys.version,
        cpu_types(_read("/proc/cpuinfo").decode(errors="replace")),
        compiler and hashlib.sha256(_read(compiler)).hexdigest(),
        os.confstr("CS_GNU_LIBC_VERSION"),
        sorted(set(_CPP_LIBRARY.findall(_read("/proc/self/maps").decode(errors="replace")))),
    )
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()
