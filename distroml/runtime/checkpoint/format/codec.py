"""Compression of tensor chunks: a byte shuffle followed by Zstandard.

Neighbouring floats have similar signs, exponents and leading digits, while their last digits are noise. Grouping bytes
by their position in the element puts similar bytes together, as Blosc's shuffle does. numpy and zstandard are imported
lazily, because most checkpoints are not compressed and an agent needs neither.
"""

from __future__ import annotations

from typing import Any

from distroml.common.missing_packages import advice
from distroml.errors import StoreError

LEVEL = 1
"""The fastest regular Zstandard level. Weights are too noisy for higher levels to pay off."""


def compress(data: memoryview, item_bytes: int) -> bytes:
    """Compress ``data`` into one frame that includes a checksum and the uncompressed size."""
    import zstandard

    compressor = zstandard.ZstdCompressor(level=LEVEL, write_checksum=True)
    return compressor.compress(_sorted_by_place(data, item_bytes))


def decompress_into(target: memoryview, frame: memoryview, item_bytes: int) -> None:
    """Decompress a frame into ``target``, which must have exactly the uncompressed size.

    The frame's declared size is checked first, so a corrupt frame cannot cause a larger allocation.

    Raises:
        ValueError: the frame is corrupt, or its uncompressed size is not that of ``target``.
        StoreError: numpy is missing, as with ``distroml-client``.
    """
    import zstandard

    np = _numpy()
    try:
        declared = zstandard.frame_content_size(frame)
        if declared != target.nbytes:
            raise ValueError(f"its frame has {declared} bytes instead of {target.nbytes}")
        data = zstandard.ZstdDecompressor().decompress(frame, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise ValueError(f"it cannot be decompressed: {error}") from None
    planes = np.frombuffer(data, np.uint8).reshape(item_bytes, -1)
    np.copyto(np.frombuffer(target, np.uint8).reshape(-1, item_bytes), planes.T)


def _sorted_by_place(data: memoryview, item_bytes: int) -> memoryview:
    """Shuffle the bytes so that all elements' first bytes come first, then their second bytes, and so on."""
    if item_bytes == 1:
        return data
    np = _numpy()
    items = np.frombuffer(data, np.uint8).reshape(-1, item_bytes)
    planes: memoryview = np.ascontiguousarray(items.T).data
    return planes.cast("B")


def _numpy() -> Any:
    try:
        import numpy
    except ModuleNotFoundError as error:
        raise StoreError(f"Compressed checkpoints need numpy: {advice(error) or error}.") from None
    return numpy
