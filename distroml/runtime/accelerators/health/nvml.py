"""Initializes NVML. Use it only in child processes, since a faulty driver blocks its callers."""

from __future__ import annotations

from types import ModuleType


class NvmlUnavailable(Exception):
    """NVML cannot be used on this host. The message says what is missing."""


def start_nvml() -> ModuleType:
    """Import, initialize and return the ``pynvml`` module.

    Raises:
        NvmlUnavailable: the package, the driver's library or the driver is missing.
    """
    try:
        import pynvml
    except ImportError as error:
        raise NvmlUnavailable(
            "the package nvidia-ml-py is missing; run 'pip install nvidia-ml-py' and restart the node"
        ) from error
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        if error.value == pynvml.NVML_ERROR_LIBRARY_NOT_FOUND:
            raise NvmlUnavailable("the driver's library libnvidia-ml.so.1 is not found") from error
        raise NvmlUnavailable(f"NVML does not start: {error}") from error
    module: ModuleType = pynvml
    return module
