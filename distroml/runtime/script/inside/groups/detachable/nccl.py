"""The settings with which a script's NCCL groups can be aborted, and leave their process alive after an error.

Nothing here changes NCCL's choice of algorithms, on which the speed and the bits depend. In particular NVLS stays on,
although an abort may then hang. The deadline for aborts covers that.
"""

from __future__ import annotations

import copy
import os
from collections import ChainMap
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from typing import Any, Final

import torch
import torch.distributed as c10d

from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.accelerators.interfaces import nccl_file_variables
from distroml.runtime.accelerators.vendors import temporarily, vendor_of
from distroml.runtime.script.inside.injected.evidence import nccl_watchdog
from distroml.runtime.training import torch_compat

_OF_TORCH: Final = ("nccl", "nccl2", "nccl-legacy")
_ON_HOST: Final = ("gloo", "fake")
"""With the second, torchtitan fakes the unused axes of its mesh."""
_HANDLING: Final = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
_SPARING: Final = {
    _HANDLING: "0",
    # After an error the watchdog sleeps four times this long, with a lock that all collectives need.
    nccl_watchdog.VARIABLE: "250",
}
_PATIENCE: Final = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
_WEEK_S: Final = 7 * 24 * 3600
_HANGS_IF_NONBLOCKING: Final = (2, 26)
"""The release of NCCL in https://github.com/pytorch/pytorch/issues/153960."""
_YES: Final = ("1", "y", "yes", "t", "true")


def gpu_backends(backend: str) -> dict[str, str]:
    """Return the backends of a group that run on GPUs, by the type of their device."""
    backends = c10d.BackendConfig(c10d.Backend(backend)).get_device_backend_map()
    return {device: str(name) for device, name in backends.items() if name not in _ON_HOST}


def why_not_abortable(backend: str, options: Any) -> Obstacle | None:
    """Return why another thread could not abort a group with this backend and these options, or None."""
    for device, name in gpu_backends(backend).items():
        is_plugin = name == c10d.Backend.default_device_backend_map.get(device)
        if not (name in _OF_TORCH or (is_plugin and vendor_of(device).is_nonblocking)):
            return NotWarm.OTHER_BACKEND(backend=name)
    if is_of_torch(backend):
        blocking = getattr(getattr(options, "config", None), "blocking", None)
        environ = ChainMap(os.environ, nccl_file_variables())
        if cause := why_blocking(environ, blocking, torch.get_device_module("cuda").nccl.version()):
            return NotWarm.BLOCKING_NCCL(cause=cause)
    return None


def why_blocking(environ: Mapping[str, str], blocking: int | None, version: tuple[int, ...]) -> str:
    """Return why a communicator must stay a blocking one, or an empty string.

    Args:
        blocking: the value in the options that the script has given.
    """
    if environ.get(name := "NCCL_COMM_BLOCKING", "0") != "0":
        return f"{name} is {environ[name]}"
    if blocking == 1:
        return "the script's options ask for that"
    if blocking != 0 and environ.get(name := "TORCH_NCCL_USE_COMM_NONBLOCKING") == "0":
        return f"{name} is 0"
    is_unreliable = version[:2] == _HANGS_IF_NONBLOCKING
    return "nonblocking ones can hang in NCCL 2.26" if is_unreliable else ""


def ends_process(environ: Mapping[str, str]) -> bool:
    """Return whether torch's watchdog would end the process after an error. Otherwise the script handles errors."""

    def setting(name: str, default: str) -> str:
        return environ.get(name) or environ.get(name.removeprefix("TORCH_")) or default

    is_waiting = setting("TORCH_NCCL_BLOCKING_WAIT", "0").lower() in _YES
    return not is_waiting and setting(_HANDLING, "3") not in ("0", "2")


def is_of_torch(backend: str) -> bool:
    """Return whether a group with this backend has one of torch's own backends for NCCL."""
    return bool({*gpu_backends(backend).values()} & {*_OF_TORCH}) and c10d.is_nccl_available()


def nonblocking(options: Any, timeout: timedelta) -> Any:
    """Return the script's options for a group, such that its communicator is a nonblocking one."""
    if options is None:  # torch warns of options with another timeout than the group's
        options = torch_compat.backend_options(c10d.ProcessGroupNCCL, timeout.total_seconds())
    elif not isinstance(options, c10d.ProcessGroupNCCL.Options):  # torch rejects them
        return options
    # A copy, since torch notes in it the communicator that it splits, which a later generation has aborted.
    options = copy.copy(options)
    options.config.blocking = 0
    if _PATIENCE not in os.environ:
        # A blocking communicator waits for a late rank without a limit. Torch reads this natively, and once.
        os.putenv(_PATIENCE, str(_WEEK_S))
    return options


@contextmanager
def sparing_process() -> Iterator[None]:
    """Keep the watchdog of a group that is made within the block from ending the process."""
    with temporarily(os.environ, _SPARING) if ends_process(os.environ) else nullcontext():
        yield
    nccl_watchdog.shorten()
