"""msgspec's decoding and conversion, made safe for threads. The package uses these in place of msgspec's own.

msgspec describes a class when it first decodes it. It stores the description on the class before it has filled in the
fields, so that types can be recursive, and runs Python code while it fills them in. Another thread that decodes the
class meanwhile follows a null pointer, and the process dies. So each type is described under one lock before msgspec
gets it. Decoding itself takes no lock. Ruff rejects the unguarded functions (``banned-api`` in ``pyproject.toml``).
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

__all__ = ["JsonDecoder", "MsgpackDecoder", "convert", "decode_json", "decode_msgpack"]

MAX_REMEMBERED_TYPES: Final = 1024
"""A type that was forgotten only takes the lock once more."""

_describing: Final = threading.RLock()
# A child that was forked amid a description would keep it unfinished for ever.
if hasattr(os, "register_at_fork"):  # the client also runs on Windows
    os.register_at_fork(
        before=_describing.acquire,
        after_in_parent=_describing.release,
        after_in_child=_describing.release,
    )


@functools.lru_cache(MAX_REMEMBERED_TYPES)
def _described(kind: Any) -> Any:
    """Have msgspec describe a type and all types in it, and return the object that holds the description.

    That object may only be equal to ``kind``: each ``Page[Job]`` of a generic class has a description of its own.
    """
    with _describing:
        msgspec.msgpack.Decoder(kind)
    return kind


def _of_data(function: Callable[..., Any]) -> Callable[..., Any]:
    def guarded(data: Any, /, type: Any = Any, **options: Any) -> Any:
        return function(data, type=_described(type), **options)

    return guarded


def _of_type(decoder: Callable[..., Any]) -> Callable[..., Any]:
    def guarded(type: Any = Any, **options: Any) -> Any:
        return decoder(_described(type), **options)

    return guarded


if TYPE_CHECKING:  # msgspec's overloads derive the result's type from the argument
    from msgspec import convert
    from msgspec.json import Decoder as JsonDecoder
    from msgspec.json import decode as decode_json
    from msgspec.msgpack import Decoder as MsgpackDecoder
    from msgspec.msgpack import decode as decode_msgpack
else:
    convert = _of_data(msgspec.convert)
    decode_json = _of_data(msgspec.json.decode)
    decode_msgpack = _of_data(msgspec.msgpack.decode)
    JsonDecoder = _of_type(msgspec.json.Decoder)
    MsgpackDecoder = _of_type(msgspec.msgpack.Decoder)
