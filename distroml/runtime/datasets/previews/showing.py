"""Renders samples as short strings and thumbnails. All values become strings, so NaN and 2^70 survive JSON."""

from __future__ import annotations

import base64
import io
import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.index import Field
from distroml.runtime.datasets.previews.documents import PreviewField, PreviewValue

MAX_FIELDS = 256
MAX_NAME_CHARACTERS = 120
MAX_VALUE_CHARACTERS = 2000
MAX_SAMPLE_CHARACTERS = 40_000
"""The character limit per sample, divided among its fields."""
MAX_NUMBERS = 64
MAX_SHOWN_BYTES = 64
MAX_THUMBNAILS = 8
"""The maximum number of thumbnails per sample."""
THUMBNAIL_PIXELS = 128
_MAX_DEPTH = 32
_NUMBER_BYTES = 8
_MORE = "…"


def fields_of(fields: Sequence[Field]) -> list[PreviewField]:
    return [PreviewField(_name(field.name), _name(field.type)) for field in fields[:MAX_FIELDS]]


def values_of(sample: Sample, fields: Sequence[Field]) -> dict[str, PreviewValue]:
    """Render a sample's values for display, in the order of the dataset's fields."""
    types = {field.name: field.type for field in fields}
    names = [name for name in {**types, **sample} if name in sample][:MAX_FIELDS]
    characters = min(MAX_VALUE_CHARACTERS, MAX_SAMPLE_CHARACTERS // max(len(names), 1))
    values, thumbnails = {}, 0
    for name in names:
        value = sample[name]
        if types.get(name) in ("image", "image[]") and (images := _images(value)):
            thumbnails += 1
            values[_name(name)] = _image_value(images, has_capacity=thumbnails <= MAX_THUMBNAILS)
        elif types.get(name) == "audio" and isinstance(value, np.ndarray):
            values[_name(name)] = _audio_value(value, sample.get("sampling_rate"), characters)
        else:
            values[_name(name)] = _value(value, characters)
    return values


def size_of(sample: Sample) -> int:
    size_bytes, waiting = 0, list(sample.values())
    while waiting:
        value = waiting.pop()
        if isinstance(value, dict | list | tuple):
            waiting += value.values() if isinstance(value, dict) else value
        elif isinstance(value, str | bytes):
            size_bytes += len(value if isinstance(value, bytes) else value.encode(errors="replace"))
        elif value is not None:
            size_bytes += getattr(value, "nbytes", _NUMBER_BYTES)
    return size_bytes


def _images(value: Any) -> list[NDArray[np.uint8]]:
    items = value if isinstance(value, list) else [value]
    arrays = [item for item in items if isinstance(item, np.ndarray)]
    # Non-RGB images, such as masks, are shown as arrays.
    return (
        arrays
        if all(array.dtype == np.uint8 and array.shape[2:] == (3,) for array in arrays)
        else []
    )


def _image_value(images: list[NDArray[np.uint8]], *, has_capacity: bool) -> PreviewValue:
    height, width, _ = images[0].shape
    text = f"{width} × {height}" + (f", the first of {len(images):,}" if len(images) > 1 else "")
    has_pixels = has_capacity and images[0].size > 0
    return PreviewValue("image", text, thumbnail=_thumbnail(images[0]) if has_pixels else None)


def _audio_value(waveform: NDArray[Any], rate: Any, characters: int) -> PreviewValue:
    """Summarize a waveform by its shape, duration and peak, since its first values are usually silence."""
    if not (isinstance(rate, int) and rate > 0 and waveform.ndim == 2 and waveform.size):
        return _value(waveform, characters)
    peak = max(float(waveform.max()), -float(waveform.min()))
    text = f"{waveform.dtype.name}{list(waveform.shape)} {waveform.shape[1] / rate:,.2f} s, peak {peak:.2f}"
    return PreviewValue("array", text)


def _thumbnail(pixels: NDArray[np.uint8]) -> str:
    from PIL import Image  # only previews with images need pillow

    image, file = Image.fromarray(pixels), io.BytesIO()
    # JPEG would smear the few pixels of a tiny image.
    kind = "png" if max(image.size) <= THUMBNAIL_PIXELS // 2 else "jpeg"
    image.thumbnail((THUMBNAIL_PIXELS, THUMBNAIL_PIXELS))
    image.save(file, kind)
    return f"data:image/{kind};base64,{base64.b64encode(file.getvalue()).decode()}"


def _value(value: Any, characters: int) -> PreviewValue:
    if isinstance(value, str):
        return PreviewValue("text", _valid(value[:characters]), len(value) > characters)
    if isinstance(value, bytes):
        return PreviewValue("bytes", _bytes_text(value), len(value) > MAX_SHOWN_BYTES)
    if isinstance(value, np.ndarray):
        text = _array_text(value)
        is_cut = value.size > MAX_NUMBERS or len(text) > characters
        return PreviewValue("array", _valid(text[:characters]), is_cut)
    text = ""
    for piece in _pieces(value, characters, 0):
        text += piece
        if len(text) > characters:
            break
    return PreviewValue("json", _valid(text[:characters]), len(text) > characters)


def _pieces(value: Any, characters: int, depth: int) -> Iterator[str]:
    """Yield a JSON-like preview in pieces. Strings are cut to ``characters``; arrays, bytes and deep nesting are
    abbreviated.
    """
    if depth > _MAX_DEPTH:
        yield _MORE
    elif isinstance(value, dict | list | tuple):
        is_object = isinstance(value, dict)
        yield "{" if is_object else "["
        for place, item in enumerate(value):
            yield ", " if place else ""
            yield from _pieces(item, characters, depth + 1)
            if isinstance(value, dict):
                yield ": "
                yield from _pieces(value[item], characters, depth + 1)
        yield "}" if is_object else "]"
    elif isinstance(value, np.ndarray):
        yield f"<{_array_text(value)}{f' {_MORE}' if value.size > MAX_NUMBERS else ''}>"
    elif isinstance(value, bytes):
        yield f"<{_bytes_text(value)}{f' {_MORE}' if len(value) > MAX_SHOWN_BYTES else ''}>"
    else:
        short = value[:characters] if isinstance(value, str) else value
        yield json.dumps(short, ensure_ascii=False, default=str)


def _array_text(array: NDArray[Any]) -> str:
    numbers = " ".join(map(str, islice(array.flat, MAX_NUMBERS)))
    return f"{array.dtype.name}{list(array.shape)} {numbers}".rstrip()


def _bytes_text(data: bytes) -> str:
    return f"{len(data):,} bytes {data[:MAX_SHOWN_BYTES]!r}"


def _name(name: str) -> str:
    is_long = len(name) > MAX_NAME_CHARACTERS
    return _valid(name[:MAX_NAME_CHARACTERS]) + (_MORE if is_long else "")


def _valid(text: str) -> str:
    """Replace lone surrogates, which JSON can represent but UTF-8 cannot."""
    return text.encode(errors="replace").decode()
