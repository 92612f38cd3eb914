"""Identifies this process's hardware and libraries, and how they round floating-point results."""

from __future__ import annotations

import contextlib
import hashlib
import os
import platform
from functools import cache

import torch

from distroml.model import Platform
from distroml.runtime.training.communication.device import gpu_model
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

CPU_INFO = "/proc/cpuinfo"
INSTRUCTION_SETTINGS = ("MKL_ENABLE_INSTRUCTIONS", "MKL_CBWR", "ONEDNN_MAX_CPU_ISA")
PROBE_SIDE = 67
"""The side of the probe matrix. It is not a multiple of any vector width, so remainder kernels run too."""
ROUNDING_CHARS = 12


def this_platform(device: torch.device) -> Platform:
    """Return the platform of this process when it computes on ``device``."""
    capability, threads = torch.backends.cpu.get_cpu_capability(), torch.get_num_threads()
    settings = [f"{name}={os.environ[name]}" for name in INSTRUCTION_SETTINGS if name in os.environ]
    gpu = gpu_model(device)
    version = str(torch.__version__)
    known = repr((capability, gpu, version, threads)).encode()
    return Platform(
        processor=_processor(),
        instructions=" ".join([capability, *settings]),
        gpu=gpu,
        torch=version,
        threads=threads,
        rounding=hashlib.sha256(known + _probe()).hexdigest()[:ROUNDING_CHARS],
    ).bounded()


@cache
def _processor() -> str:
    with contextlib.suppress(OSError), open(CPU_INFO, errors="replace") as lines:
        for line in lines:
            if line.startswith("model name"):
                return " ".join(line.partition(":")[2].split())
    return platform.machine()


@cache
def _probe() -> bytes:
    """Return a hash of the results of several CPU kernels.

    Torch's libraries choose kernels by vendor, model and settings, and do not report their choice.
    """
    digest = hashlib.sha256()
    for dtype in (torch.float32, torch.float64):
        counted = torch.arange(PROBE_SIDE**2, device="cpu") * 7919 % 1009 + 1
        values = (counted.to(dtype) / 1013).view(PROBE_SIDE, PROBE_SIDE)
        flat = values[:8].flatten()
        products = (
            values @ values,
            values.mv(values[0]),
            flat.dot(flat),
            flat.lerp(flat.flip(0), 0.1),
        )
        for result in (*products, flat.exp(), flat.log(), flat.tanh(), flat.sqrt(), flat.norm()):
            digest.update(tensor_view(result))
    return digest.digest()
