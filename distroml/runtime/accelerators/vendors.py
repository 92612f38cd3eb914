"""The differences between accelerator vendors. Other code only checks whether a device is the CPU."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from typing import Final


@dataclass(frozen=True, kw_only=True)
class Vendor:
    """The properties of one accelerator vendor that ``torch.accelerator`` does not expose."""

    name: str
    device_type: str
    """The device type in ``torch.device``, such as ``cuda``."""
    visibility: str
    """The variable that lists the devices which a process may use."""
    collectives: str | None
    """Torch's name for the collective backend, such as ``NCCL``. None limits jobs to one worker."""
    is_nonblocking: bool = False
    """Whether the collective backend supports NCCL's ``blocking`` option."""
    drivers: tuple[str, ...] = ()
    """The device files that exist when the vendor's driver is loaded."""
    defaults: Mapping[str, str] = field(default_factory=dict)
    """The environment variables that a worker sets unless the user has set them."""
    required: Mapping[str, str] = field(default_factory=dict)
    """The variables that a worker always overrides, since images and scripts may set unsafe values."""
    unset: tuple[str, ...] = ()
    """The environment variables that a worker always removes, since inherited values are unsafe."""

    def configure(self, environ: MutableMapping[str, str]) -> None:
        """Apply the vendor's variables to ``environ``. Libraries read them on first use of a device."""
        self.set_defaults(environ)
        environ.update(self.required)

    def set_defaults(self, environ: MutableMapping[str, str], *prefixes: str) -> None:
        """Remove the unsafe variables, and add the defaults, or only those that start with one of ``prefixes``."""
        for name, value in self.defaults.items():
            if name.startswith(prefixes or ""):
                environ.setdefault(name, value)
        for name in self.unset:
            environ.pop(name, None)

    def requiring(self, environ: MutableMapping[str, str]) -> AbstractContextManager[None]:
        """Set the required variables within the block only."""
        return temporarily(environ, self.required)


@contextmanager
def temporarily(environ: MutableMapping[str, str], variables: Mapping[str, str]) -> Iterator[None]:
    """Set variables within the block only. Torch reads its own anew for each process group."""
    before = {name: environ.get(name) for name in variables}
    environ.update(variables)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                environ.pop(name, None)
            else:
                environ[name] = value


_NO_WATCHDOG: Final = {
    # A collective that fails ends a generation, not the process.
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_BLOCKING_WAIT": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # it turns the error handling back on
    "TORCH_NCCL_ENABLE_MONITORING": "0",
    # After an error the monitor would sleep for eight minutes, and the group's destructor waits for it.
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
    # The watchdog still runs. After an error it sleeps four times this long, with a lock that all collectives need.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    # Rethrowing would kill the process before the training thread could report the GPU error.
    "TORCH_NCCL_RETHROW_CUDA_ERRORS": "0",
}
NVLS: Final = "NCCL_NVLS_ENABLE"
_ABORTABLE: Final = {
    # Seconds, instead of half an hour, that an abandoned communicator waits for a dead rank and keeps its memory.
    "TORCH_NCCL_NONBLOCKING_TIMEOUT": "120",
    # Connect rings and trees at once, and not within the first collective that uses them.
    "NCCL_RUNTIME_CONNECT": "0",
    # NVIDIA's resiliency extension requires this setting for processes that outlive a communicator.
    NVLS: "0",
}
_FORCES_BLOCKING: Final = ("NCCL_COMM_BLOCKING",)

NVIDIA: Final = Vendor(
    name="NVIDIA",
    device_type="cuda",
    visibility="CUDA_VISIBLE_DEVICES",
    collectives="NCCL",
    is_nonblocking=True,
    drivers=("/dev/nvidiactl",),
    # cuBLAS's manual, "Results reproducibility"
    defaults={"CUBLAS_WORKSPACE_CONFIG": ":4096:8", **_ABORTABLE},
    required=_NO_WATCHDOG,
    unset=_FORCES_BLOCKING,
)
AMD: Final = Vendor(
    name="AMD",
    device_type="cuda",  # ROCm builds of torch keep CUDA's and NCCL's names
    visibility="ROCR_VISIBLE_DEVICES",
    collectives="NCCL",
    is_nonblocking=True,
    drivers=("/dev/kfd",),
    defaults=_ABORTABLE,
    required=_NO_WATCHDOG,
    unset=_FORCES_BLOCKING,
)
INTEL: Final = Vendor(
    name="Intel", device_type="xpu", visibility="ZE_AFFINITY_MASK", collectives="XCCL"
)
VENDORS: Final = (NVIDIA, AMD, INTEL)
"""The vendors whose devices a node can identify and assign individually."""
APPLE: Final = Vendor(name="Apple", device_type="mps", visibility="", collectives=None)


def vendor_of(device_type: str, *, is_rocm: bool = False) -> Vendor:
    """Return the vendor of a torch device type. Plugin devices are assumed to behave like NVIDIA's."""
    if is_rocm:
        return AMD
    return next(
        (vendor for vendor in (*VENDORS, APPLE) if vendor.device_type == device_type), NVIDIA
    )
