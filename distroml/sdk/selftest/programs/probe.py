"""``probe DEVICE [HOLD_S]``: each rank describes its host and runs test kernels, without communication."""

from __future__ import annotations

import contextlib
import getpass
import os
import platform
import re
import resource
import shutil
import sys
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional

from . import model, process

Kernel = tuple[Callable[..., Tensor], list[tuple[int, ...]]]


def kernels(size: int) -> dict[str, Kernel]:
    """Return the kernels to test by name, each with its input shapes.

    Attention gets long sequences, because only then is its backward pass split.
    """
    return {
        "matmul": (torch.matmul, [(size, size)] * 2),
        "convolution": (functional.conv2d, [(4, 16, size // 8, size // 8), (16, 16, 3, 3)]),
        "attention": (model.attention, [(1, 2, size, 64)] * 3),
        "reduction": (lambda x: (x.softmax(0) * x).sum(0), [(size, size)]),
    }


def inputs(shapes: list[tuple[int, ...]]) -> list[Tensor]:
    """Return fixed pseudorandom tensors of the given shapes.

    They are derived from integers, because processors differ in how they sample from a normal distribution.
    """
    generator = torch.Generator().manual_seed(0)
    return [torch.randint(-(2**20), 2**20, shape, generator=generator) / 2**20 for shape in shapes]


def computed(kernel: Kernel, device: torch.device, dtype: torch.dtype) -> list[Tensor]:
    """Run a kernel on ``device`` and return its output followed by its input gradients."""
    function, shapes = kernel
    arguments = [tensor.to(device, dtype).requires_grad_() for tensor in inputs(shapes)]
    result = function(*arguments)
    return [result.detach(), *torch.autograd.grad(result, arguments, result.detach())]


def results(device: torch.device) -> dict[str, object]:
    is_gpu = device != process.CPU
    dtypes = [torch.float32, torch.float16] if is_gpu else [torch.float32]
    digests, unstable, errors = {}, [], {}
    for name, kernel in kernels(512 if is_gpu else 256).items():
        for dtype in dtypes:
            label = f"{name} in {str(dtype).removeprefix('torch.')}"
            first = computed(kernel, device, dtype)
            digests[label] = process.digest(first)
            if process.digest(computed(kernel, device, dtype)) != digests[label]:
                unstable.append(label)
            if dtype == torch.float32:
                exact = kernel[0](*(tensor.double() for tensor in inputs(kernel[1])))
                error = (first[0].cpu() - exact).abs().max() / exact.abs().max()
                errors[label] = float(error.nan_to_num(1.0, 1.0))
    return {"digests": digests, "unstable": unstable, "errors": errors}


def host() -> dict[str, object]:
    named = re.search(r"^model name\s*: (.*)", process.read("/proc/cpuinfo"), re.MULTILINE)
    private = [platform.node()]
    with contextlib.suppress(KeyError, OSError):  # a container's user may have no name
        private.append(getpass.getuser())
    locked = resource.getrlimit(resource.RLIMIT_MEMLOCK)[0]
    return {
        "private": private,
        "processor": f"{named[1] if named else platform.machine()} ({torch.backends.cpu.get_cpu_capability()})",
        "python": platform.python_version(),
        "torch": str(torch.__version__),
        "shared_bytes": shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else 0,
        "locked_bytes": None if locked == resource.RLIM_INFINITY else locked,
        "has_accelerate": find_spec("accelerate") is not None,
        "has_rdma": any(Path("/sys/class/infiniband").glob("*")),
    }


def gpu(device: torch.device) -> dict[str, object]:
    if device == process.CPU:
        return {}
    module = torch.get_device_module(device)
    nccl = ".".join(map(str, module.nccl.version())) if hasattr(module, "nccl") else ""
    return {"gpu": f"GPU-{module.get_device_properties(device).uuid}", "nccl": nccl}


def main(wanted: str, hold_s: str = "0") -> None:
    facts = host()
    try:
        device = process.script_device(wanted)
        facts |= gpu(device)
        facts |= results(device)
    except RuntimeError as error:  # a rank that failed would end the probes of the other GPUs
        facts["error"] = f"{type(error).__name__}: {error}"[:500]
    process.record("probe", **facts)
    time.sleep(float(hold_s))


if __name__ == "__main__":
    main(*sys.argv[1:])
