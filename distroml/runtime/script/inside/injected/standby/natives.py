"""The functions of libraries that reach files, devices or other processes in native code, where Python raises no audit event.

Each table is by module. A function is named with its class, if it has one.
"""

from __future__ import annotations

import functools
import os
import sys

from ..hooks.wrappers import wrap

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from ..hooks.imports import Imports

WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""The flags of ``os.open`` with which a file may change."""
READERS = {
    "cv2": {"imread": (0, "filename")},
    "pyarrow": {"memory_map": (0, "path")},
    "safetensors.numpy": {"load_file": (0, "filename")},
    "safetensors.torch": {"load_file": (0, "filename")},
}
"""The functions that read one file, each with the position and the name of its path."""
WRITERS = {
    "cv2": {"imwrite": (0, "filename")},
    "pyarrow.parquet.core": {"ParquetWriter.__init__": (1, "where")},
    "torch.autograd.profiler": {"profile.export_chrome_trace": (1, "path")},
    "torch.jit._script": {"RecursiveScriptModule.save": (1, "f")},
}
"""The functions that write one file, each with the position and the name of its path."""
SERIALIZERS = ("safetensors.numpy", "safetensors.torch")
"""The modules whose ``save_file`` writes with ``serialize_file``."""
DATABASES = {
    "h5py._hl.files": {"make_fid": 0},
    "tensorflow.python.lib.io.file_io": {"FileIO.__init__": 1},
}
"""The functions that keep a file open, each with the position of its ``name``, which its ``mode`` follows."""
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


def wrap_all(names: Iterable[str], around: Callable[..., Any], module: Any) -> None:
    """Wrap those of the named functions that ``module`` has."""
    for dotted in names:
        kind, _, name = dotted.rpartition(".")
        wrap(getattr(module, kind, None) if kind else module, name, around)


def watch_devices(imports: Imports, watch: Callable[[Iterable[str], Any], None]) -> None:
    """Call ``watch`` with the functions that use a device and with their module, also for those that plugins add later."""

    def watch_module(module: Any) -> None:
        if isinstance(module, type(sys)) and _DEVICE_CALLS[0] in vars(module):
            watch(_DEVICE_CALLS, module)
            # Submodules have imported the functions by name.
            for name, submodule in list(sys.modules.items()):
                if name.startswith(f"{module.__name__}."):
                    watch(_DEVICE_CALLS, submodule)

    def before_plugin(register: Callable[..., Any], device_type: str, module: Any) -> Any:
        watch_module(module)
        return register(device_type, module)

    def watch_torch(torch: Any) -> None:
        for module in list(vars(torch).values()):
            watch_module(module)
        wrap(torch, "_register_device_module", before_plugin)

    for module, names in DEVICES.items():
        imports.after(module, functools.partial(watch, names))
    imports.after("torch", watch_torch)
