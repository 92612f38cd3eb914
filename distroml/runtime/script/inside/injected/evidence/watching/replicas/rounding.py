"""Computes a few results whose last bits depend on the processor, the libraries and the number of threads."""

from __future__ import annotations

from .checksums import sum_of_bits

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

WIDTH = 256
"""The side of the sample. With so many elements, a CPU divides a sum among its threads."""


def samples(torch: Any, device: Any) -> list[Any]:
    """Return checksums of products, sums and functions of a fixed matrix. No random generator is used."""
    with torch.no_grad(), torch.autocast(device.type, enabled=False):
        counted = torch.arange(WIDTH * WIDTH, dtype=torch.float32, device=device)
        matrix = (counted * 0.37).sin().view(WIDTH, WIDTH)
        results = [matrix, matrix @ matrix, matrix.exp().sum(), matrix.softmax(1)]
        if device.type != "cpu":  # generations of GPUs differ most in their tensor cores
            results.append((half := matrix.half()) @ half)
        return [sum_of_bits(torch, result) for result in results]


def may_start_threads(torch: Any, device: Any, weights: list[Any]) -> bool:
    """Return whether the sample might be the first to start OpenMP's threads, after which a fork that computes would hang."""
    is_threaded = device.type == "cpu" and torch.get_num_threads() > 1
    return is_threaded and all(weight.numel() < WIDTH * WIDTH for weight in weights)


def platform(torch: Any, device: Any) -> str:
    """Describe what most often makes two hosts round differently."""
    if device.type == "cpu":
        threads = torch.get_num_threads()
        processor = (
            f"{torch.backends.cpu.get_cpu_capability()} on {threads} thread{'s' * (threads > 1)}"
        )
    else:
        name = getattr(getattr(torch, device.type, None), "get_device_name", None)
        processor = name(device) if name else device.type
    return f"{processor} with torch {torch.__version__}"
