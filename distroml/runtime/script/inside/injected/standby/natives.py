"""The functions of libraries that read files or use devices in native code, which the guard lets through.

Each table is by module. A function is named with its class, if it has one.
"""

from __future__ import annotations

import functools
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.imports import Imports

    Function = Callable[..., Any]

READERS = {
    "cv2": {"imread": (0, "filename")},
    "pyarrow": {"memory_map": (0, "path")},
}
"""The functions that read one file, each with the position and the name of its path."""
DEVICES = {
    "jax._src.xla_bridge": ("backends",),
    "tensorflow.python.eager.context": ("Context.ensure_initialized",),
    "torch": ("Tensor.pin_memory",),
    "torch.accelerator": (
        *("current_device_index", "current_stream", "device_index.__enter__", "set_device_idx"),
        *("set_device_index", "set_stream", "synchronize"),
    ),
}
_DEVICE_CALLS = ("_lazy_init", "set_device")
"""The functions by which a module such as ``torch.cuda`` starts to use a device. Counting devices does not."""


def watch_devices(
    imports: Imports, steer: Callable[[Any, Iterable[str], Function], None], around: Function
) -> None:
    """Have ``steer`` give ``around`` the calls of the functions that use a device, also of those that plugins add later."""

    def watch_module(module: Any) -> None:
        if isinstance(module, type(sys)) and _DEVICE_CALLS[0] in vars(module):
            steer(module, _DEVICE_CALLS, around)
            # Submodules have imported the functions by name.
            for name, submodule in list(sys.modules.items()):
                if name.startswith(f"{module.__name__}."):
                    steer(submodule, _DEVICE_CALLS, around)

    def before_plugin(register: Function, device_type: str, module: Any) -> Any:
        watch_module(module)
        return register(device_type, module)

    def watch_torch(torch: Any) -> None:
        for module in list(vars(torch).values()):
            watch_module(module)
        steer(torch, ["_register_device_module"], before_plugin)

    def watch(names: Iterable[str], module: Any) -> None:
        steer(module, names, around)

    for module, names in DEVICES.items():
        imports.after(module, functools.partial(watch, names))
    imports.after("torch", watch_torch)
