"""What differs between the makers of accelerators. All other code asks only whether a device is the CPU."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, kw_only=True)
class Vendor:
    """What ``torch.accelerator`` does not tell."""

    name: str
    device_type: str
    """As in ``torch.device``."""
    visibility: str
    """The variable that lists the devices which a process may use."""
    drivers: tuple[str, ...] = ()
    """Files that exist where its driver is loaded."""
    defaults: Mapping[str, str] = field(default_factory=dict)
    """Variables that a worker sets unless the user has."""
    required: Mapping[str, str] = field(default_factory=dict)
    """Variables that a worker sets in any case: images and job scripts for other runtimes have other values."""

    def configure(self, environ: MutableMapping[str, str]) -> None:
        """Set what its libraries read when they first use a device."""
        for name, value in self.defaults.items():
            environ.setdefault(name, value)
        environ.update(self.required)


_NO_WATCHDOG: Final = {
    # A collective that fails ends a generation, not the process.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_ENABLE_MONITORING": "0",
}

NVIDIA: Final = Vendor(
    name="NVIDIA",
    device_type="cuda",
    visibility="CUDA_VISIBLE_DEVICES",
    drivers=("/dev/nvidiactl",),
    defaults={"CUBLAS_WORKSPACE_CONFIG": ":4096:8"},  # cuBLAS's manual, "Results reproducibility"
    required=_NO_WATCHDOG,
)
AMD: Final = Vendor(
    name="AMD",
    device_type="cuda",  # ROCm builds of torch keep CUDA's and NCCL's names
    visibility="ROCR_VISIBLE_DEVICES",
    drivers=("/dev/kfd",),
    required=_NO_WATCHDOG,
)
INTEL: Final = Vendor(name="Intel", device_type="xpu", visibility="ZE_AFFINITY_MASK")
VENDORS: Final = (NVIDIA, AMD, INTEL)


def vendor_of(device_type: str, *, is_rocm: bool = False) -> Vendor:
    """A device that a plugin adds to torch is taken to follow NVIDIA's conventions."""
    if is_rocm:
        return AMD
    return next((one for one in VENDORS if one.device_type == device_type), NVIDIA)
