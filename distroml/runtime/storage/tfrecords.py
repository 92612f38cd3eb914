"""The TFRecord framing of TensorBoard's event files: length, length checksum, data, data checksum."""

from __future__ import annotations

import struct
from typing import Final

HEADER: Final = struct.Struct("<QI")
FOOTER: Final = struct.Struct("<I")

_CASTAGNOLI = 0x82F63B78
_CRC_MASK = 0xA282EAD8
_ALL_BITS = 0xFFFFFFFF


def framed(data: bytes) -> bytes:
    """Return ``data`` framed as one TFRecord."""
    header = HEADER.pack(len(data), checksum(struct.pack("<Q", len(data))))
    return header + data + FOOTER.pack(checksum(data))


def checksum(data: bytes) -> int:
    """Return the masked CRC-32C that TFRecords use."""
    crc = _ALL_BITS
    for byte in data:
        crc = _CRC_TABLE[(crc ^ byte) & 0xFF] ^ (crc >> 8)
    crc ^= _ALL_BITS
    return ((crc >> 15 | crc << 17) + _CRC_MASK) & _ALL_BITS


def _crc_of_byte(crc: int) -> int:
    for _ in range(8):
        crc = (crc >> 1) ^ (_CASTAGNOLI if crc & 1 else 0)
    return crc


_CRC_TABLE: Final = tuple(map(_crc_of_byte, range(256)))
