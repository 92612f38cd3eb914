"""The device module ``torch.standin``, the counterpart of ``torch.cuda``. Importing torch calls `load`."""

from __future__ import annotations

import ctypes
import os
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import torch

NAME = "standin"
BACKEND = "standinccl"
MEMORY_BYTES = 16 << 30
_AUTOCAST = ("addmm", "bmm", "conv2d", "linear", "matmul", "mm", "scaled_dot_product_attention")

Stream, Event = torch.Stream, torch.Event
native = ctypes.CDLL(str(Path(__file__).with_name("device.so")))
native.standin_uuid.restype = ctypes.c_char_p
_libraries = []
_initialized = False


def load() -> None:
    native.standin_register()
    torch.utils.rename_privateuse1_backend(NAME)
    torch._register_device_module(NAME, sys.modules[__name__])
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    _register_operators()
    from standin_gpu.collectives import Communicator

    torch.distributed.Backend.register_backend(BACKEND, Communicator, devices=[NAME])


def _register_operators() -> None:
    aten, others = torch.library.Library("aten", "IMPL"), torch.library.Library("_", "IMPL")
    _libraries.extend((aten, others))  # a freed library unregisters its operators
    aten.impl("native_dropout", _dropout, "PrivateUse1")
    others.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in _AUTOCAST:
        aten.impl(
            name, _in_low_precision(getattr(torch.ops.aten, name).default), "AutocastPrivateUse1"
        )


def _dropout(values, probability, train):
    """Apply dropout with the device's random generator. The CPU's kernel would draw from the host's."""
    mask = torch.empty_like(values).bernoulli_(1 - probability)
    return values * (mask / (1 - probability)), mask.bool()


def _in_low_precision(operator):
    def lower(value):
        is_single = isinstance(value, torch.Tensor) and value.dtype == torch.float32
        return value.to(torch.get_autocast_dtype(NAME)) if is_single else value

    def call(*arguments, **named):
        lowered = [lower(one) for one in arguments]
        with torch.autocast(NAME, enabled=False):
            return operator(*lowered, **named)

    return call


# --- for tests -------------------------------------------------------------------------------------------------------

waits: Counter[str] = Counter()
"""How often the host has waited for the device since `count_waits`, by caller and reason."""


@ctypes.CFUNCTYPE(None, ctypes.c_char_p)
def _count_wait(why: bytes) -> None:
    frame = sys._getframe().f_back
    while frame is not None and "/torch/" in frame.f_code.co_filename:
        frame = frame.f_back
    code = frame and frame.f_code
    caller = f"{Path(code.co_filename).name}:{code.co_name}" if code else "torch"
    waits[f"{caller} ({why.decode()})"] += 1


def count_waits() -> None:
    waits.clear()
    native.standin_on_wait(_count_wait)


# --- what torch asks of a device's module ----------------------------------------------------------------------------


def _index(device) -> int:
    index = device if isinstance(device, int | None) else torch.device(device).index
    return current_device() if index is None else index


def _lazy_init() -> None:
    global _initialized
    _initialized = True


def _is_in_bad_fork() -> bool:
    return native.standin_first_user() not in (0, os.getpid())


def is_initialized() -> bool:
    return _initialized


def device_count() -> int:
    return native.standin_device_count()


def is_available() -> bool:
    return device_count() > 0


def current_device() -> int:
    return torch.accelerator.current_device_index()


def set_device(device) -> None:
    torch.accelerator.set_device_index(_index(device))


@contextmanager
def device(device) -> Iterator[None]:
    with torch.accelerator.device_index(_index(device)):
        yield


def stream(stream: torch.Stream) -> torch.Stream:
    return stream  # it is its own context manager


current_stream = torch.accelerator.current_stream
synchronize = torch.accelerator.synchronize


def cudart() -> SimpleNamespace:
    """Return the calls that pin existing memory. With ``STANDIN_CANNOT_PIN``, they report a lack of memory."""

    def register(address: int, size: int, flags: int) -> int:
        if os.environ.get("STANDIN_CANNOT_PIN"):
            return 2
        native.standin_pin(ctypes.c_void_p(address), ctypes.c_size_t(size))
        return 0

    return SimpleNamespace(
        cudaHostRegister=register, cudaHostUnregister=lambda at: register(at, 0, 0)
    )


def get_device_name(device=None) -> str:
    return os.environ.get("STANDIN_MODEL", "Stand-in GPU")


def get_device_properties(device=None) -> SimpleNamespace:
    uuid = native.standin_uuid(_index(device))
    if uuid is None:
        raise AssertionError("Invalid device id")
    return SimpleNamespace(
        uuid=uuid.decode().removeprefix("GPU-"),
        name=get_device_name(),
        total_memory=int(os.environ.get("STANDIN_MEMORY_BYTES", MEMORY_BYTES)),
    )


def get_amp_supported_dtype() -> list[torch.dtype]:
    return [torch.bfloat16, torch.float16]


def _generator(device) -> torch.Generator:
    return torch.ops.standin.default_generator(_index(device))


def manual_seed(seed: int) -> None:
    _generator(None).manual_seed(seed)


def manual_seed_all(seed: int) -> None:
    for index in range(device_count()):
        _generator(index).manual_seed(seed)


def get_rng_state(device=None) -> torch.Tensor:
    return _generator(device).get_state()


def set_rng_state(state: torch.Tensor, device=None) -> None:
    _generator(device).set_state(state)
