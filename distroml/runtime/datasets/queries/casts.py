"""Casts values between types. Floats may be rounded to a narrower float; any other loss is an error."""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Callable
from decimal import Decimal
from functools import cache, partial
from typing import Any, Final

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from distroml.runtime.datasets.schema.value_types import (
    ANY,
    ARRAY,
    LIST,
    MAP,
    NO_FLOATS,
    NULL,
    NUMBERS,
    STRUCT,
    ValueType,
    is_whole_decimal,
)

TYPES: Final = (*sorted(NUMBERS, key=lambda name: (name[0], len(name), name)), "string", ANY)
"""The valid cast targets. ``any`` changes nothing and only declares that the field exists."""
MAX_SHOWN = 40

_FLOATS: Final = {"float16": struct.Struct("e"), "float32": struct.Struct("<f")}
_TRUTHS: Final = {"true": True, "false": False}
_NUMBER: Final = re.compile(
    r"[-+]?(?:[0-9]{1,400}(?:\.[0-9]{0,400})?|\.[0-9]{1,400})(?:[eE][-+]?[0-9]{1,3})?"
)
_INTEGER: Final = re.compile(r"[-+]?[0-9]+")
_NOT_FINITE: Final = re.compile(r"[-+]?(?:nan|inf|infinity)", re.IGNORECASE | re.ASCII)
_SHAPED: Final = re.compile(r"(?:bool|u?int\d+|float\d+)(\[[\d, ]*])")
_DIGITS_OF_FLOAT: Final = 15


class Lossy(ValueError):
    """Raised when a value cannot be cast without loss. The message is a clause to follow the field's name."""


@cache
def caster(target: str) -> Callable[[Any], Any]:
    """Return a function that casts a value, or the items of lists and arrays, to ``target``.

    The function preserves nulls, and raises ``Lossy`` for values that do not fit.
    """
    single = _single(target)

    def cast(value: Any) -> Any:
        kind = type(value)
        if kind is list:
            return [cast(item) for item in value]
        if kind is np.ndarray:
            is_numeric = target != "string" and value.dtype.kind in "biuf"
            return _array(value, target) if is_numeric else cast(value.tolist())
        if value is None:
            return None
        try:
            return single(value.decode() if kind is bytes else value)
        except (ValueError, ArithmeticError, struct.error):
            raise _lossy(value, target) from None

    return cast


def shown(value: Any) -> str:
    if isinstance(value, dict | list | np.ndarray):
        return "a struct" if isinstance(value, dict) else "a list"
    text = ascii(value) if type(value) is str and not value.isprintable() else repr(value)
    return text if len(text) <= MAX_SHOWN else f"{text[:MAX_SHOWN]}..."


def rounded(number: float, type: str) -> float:
    """Round a number to the precision of a float type. Raise ``OverflowError`` if it is out of range."""
    packing = _FLOATS.get(type)
    return packing.unpack(packing.pack(number))[0] if packing else number


def _lossy(value: Any, target: str) -> Lossy:
    return Lossy(f"has {shown(value)}, which cannot be cast to {target}")


def _single(target: str) -> Callable[[Any], Any]:
    if target == "string":
        return _text
    if target == "bool":
        return _truth
    if target.startswith("float"):
        return partial(_float, target)
    return partial(_integer, int(np.iinfo(target).min), int(np.iinfo(target).max))


def _text(value: Any) -> str:
    if type(value) is bool:
        return str(value).lower()
    if not isinstance(value, str | int | float):
        raise ValueError
    return str(value)


def _truth(value: Any) -> bool:
    if isinstance(value, str) and (word := value.strip().lower()) in _TRUTHS:
        return _TRUTHS[word]
    return bool(_integer(0, 1, value))


def _integer(least: int, most: int, value: Any) -> int:
    if isinstance(value, str) and _NUMBER.fullmatch(text := value.strip()):
        value = Decimal(text)
    if not isinstance(value, int | float | Decimal) or not least <= value <= most:
        raise ValueError
    if (whole := int(value)) != value:
        raise ValueError
    return whole


def _float(target: str, value: Any) -> float:
    if isinstance(value, str):
        if _NOT_FINITE.fullmatch(text := value.strip()):
            return float(text)
        if not _NUMBER.fullmatch(text) or math.isinf(float(text)):
            raise ValueError
        value = int(text) if _INTEGER.fullmatch(text) else float(text)
    if not isinstance(value, int | float):
        raise ValueError
    number = rounded(float(value), target)
    if isinstance(value, int) and number != value:  # it may be an id
        raise ValueError
    return number


def _array(values: NDArray[Any], target: str) -> NDArray[Any]:
    if values.dtype == target:
        return values
    with np.errstate(all="ignore"):
        cast = values.astype(target)
        if values.dtype.kind == cast.dtype.kind == "f":
            is_lost = np.isinf(cast) & np.isfinite(values)
        else:
            is_lost = (cast.astype(values.dtype) != values) | ((cast < 0) != (values < 0))
            # Casting an out-of-range float to an integer is CPU-dependent, so check the range explicitly.
            for floats, integers in ((values, cast), (cast, values)):
                if floats.dtype.kind == "f" and integers.dtype.kind in "iu":
                    end = np.float64(np.iinfo(integers.dtype).max + 1)
                    is_lost |= np.isinf(floats) | (floats >= end)
    if is_lost.any():
        raise _lossy(values[is_lost].flat[0].item(), target)
    return cast


def cast_type(type: ValueType, target: str, *, keeps_null: bool = False) -> ValueType:
    """Return the type that values of ``type`` have after a cast to ``target``.

    Args:
        keeps_null: leave a null type unchanged, because other files may show that the field holds lists.

    Raises:
        Lossy: no value of this type can be cast to ``target``.
    """
    if type.name in (ARRAY, LIST) and type.parts:
        item = cast_type(type.parts[0][1], target, keeps_null=keeps_null)
        return replace(type, parts=(("", item),), is_large=False)
    if keeps_null and type in (NULL, NO_FLOATS):
        return NULL
    if shaped := _SHAPED.fullmatch(type.name):
        return ValueType(f"{target}{shaped[1]}")
    if type.name in (STRUCT, MAP, "arrays"):
        raise Lossy("has members; cast one of them, as in meta.score=float32")
    if type.name.startswith(("image", "audio")):
        raise Lossy(f"is of the type {type}, which only a transform can change")
    if _is_long_decimal(type.name) and not target.startswith("float"):
        raise Lossy(f"is {type}, which is read as a float and so has not all its digits")
    return type if type.name == "array" else ValueType(target, is_cast=True)


def _is_long_decimal(name: str) -> bool:
    match = re.match(r"decimal\d+\((\d{1,3}),", name)
    return bool(match and int(match[1]) > _DIGITS_OF_FLOAT and not is_whole_decimal(name))
