"""Detects truncated audio files from their framing, since libsndfile silently decodes partial files."""

from __future__ import annotations

import re
import zlib
from typing import Final, Literal, NamedTuple

from distroml.runtime.datasets.formats.tally import Broken

_CUT: Final = "the audio is cut off"
_UNKNOWN_BYTES: Final = range(0x7F000000, 2**32)
"""The placeholder lengths that encoders declare when they write to a pipe."""
_NIST_COUNT: Final = re.compile(rb"\nsample_count -i (\d{1,18})")

_OGG_HEAD_BYTES, _OGG_LAST = 27, 0x04
_MIRRORED: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))

_MP3_SYNC: Final = re.compile(rb"\xff[\xe2\xe3\xf2\xf3\xfa\xfb]")
_MP3_KBPS: Final = (0, 32, 40, 48, 56, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 0)
_MP3_LOW_KBPS: Final = (0, 8, 16, 24, 32, 40, 48, 56, 64, 80, 96, 112, 128, 144, 160, 0)
_MP3_RATES: Final = (44100, 48000, 32000, 0)
_MP3_COUNT: Final = re.compile(
    rb"(?:Xing|Info)\0\0\0[\x01\x03\x05\x07\x09\x0b\x0d\x0f](....)", re.DOTALL
)
_MP3_SEARCHED_BYTES: Final = 2**14
_MP3_SILENT_FRAMES: Final = 4
"""The maximum number of MP3 frames without audio: the encoder's info frame, delay and padding."""


class Framing(NamedTuple):
    start: int = 0
    """The byte offset at which decoding starts."""
    least_frames: int = 0
    """The minimum number of audio frames that decoding must produce."""


def framing_of(data: bytes) -> Framing:
    """Validate an audio file's framing and locate its data. Raise ``Broken`` if it is truncated or has gaps."""
    if data.startswith((b"RIFF", b"RF64")):
        _check_chunks(data, b"data", "little")
    elif data.startswith((b"FORM", b"RIFX")):
        _check_chunks(data, b"SSND" if data.startswith(b"FORM") else b"data", "big")
    elif data.startswith(b"OggS"):
        _check_pages(data)
    elif data.startswith(b"NIST_1A"):  # the .wav of TIMIT and other corpora of speech
        count = _NIST_COUNT.search(data, 0, 1024)
        return Framing(least_frames=int(count[1]) if count else 0)
    else:
        start = _after_tags(data)
        return Framing(start) if data.startswith(b"fLaC", start) else _of_mp3(data, start)
    return Framing()


def _check_chunks(data: bytes, name: bytes, order: Literal["little", "big"]) -> None:
    at = 12
    while at + 8 <= len(data):
        size_bytes = int.from_bytes(data[at + 4 : at + 8], order)
        if data.startswith(name, at):
            if data.startswith(b"RF64"):
                size_bytes = int.from_bytes(data[28:36], order)
            if at + 8 + size_bytes > len(data) and size_bytes not in _UNKNOWN_BYTES:
                raise Broken(_CUT)
            return
        at += 8 + size_bytes + size_bytes % 2


def _check_pages(data: bytes) -> None:
    at, is_last = 0, False
    while not is_last:
        body = at + _OGG_HEAD_BYTES
        segments = data[body - 1] if body <= len(data) else 0
        end = body + segments + sum(data[body : body + segments])
        if end > len(data):
            raise Broken(_CUT)
        if (
            _ogg_checksum(data[at : at + 22] + bytes(4) + data[at + 26 : end])
            != data[at + 22 : at + 26]
        ):
            raise Broken(f"the audio is damaged after byte {at:,}")
        at, is_last = end, bool(data[at + 5] & _OGG_LAST)
    if data.startswith(b"OggS", at):
        raise Broken("it has several streams, of which only the first could be read")


def _ogg_checksum(page: bytes) -> bytes:
    """Compute an Ogg page's CRC, which uses zlib's polynomial with reversed bit order and no inversion."""
    mirrored = zlib.crc32(page.translate(_MIRRORED), 0xFFFFFFFF) ^ 0xFFFFFFFF
    return mirrored.to_bytes(4, "big").translate(_MIRRORED)


def _after_tags(data: bytes) -> int:
    at = 0
    while data.startswith(b"ID3", at):
        at += 10 + sum(byte << 7 * place for place, byte in enumerate(data[at + 6 : at + 10][::-1]))
    return at


def _of_mp3(data: bytes, after: int) -> Framing:
    """Locate the first MP3 frame at or past offset ``after``, and check that no frames are missing.

    Tag editors leave padding before the first frame, which stops libsndfile from recognizing the data as MP3.
    """
    start = _next_run(data, after)
    if start is None:
        return Framing()  # let the decoder identify the format
    at: int | None = start
    count = frames = 0
    while at is not None:
        while (frame := _mp3_frame(data, at)).size_bytes:
            at, count, frames = at + frame.size_bytes, count + 1, frame.frames
        if at > len(data):
            raise Broken(_CUT)
        at = _next_run(data, at)
    declared = _MP3_COUNT.search(data, start, start + 64)
    if declared and count < int.from_bytes(declared[1], "big"):
        raise Broken(f"{_CUT}, or has holes")
    return Framing(start, (count - _MP3_SILENT_FRAMES) * frames)


def _next_run(data: bytes, after: int) -> int | None:
    """Return the offset of the next three consecutive MP3 frames, or None. One or two can occur by chance."""
    for match in _MP3_SYNC.finditer(data, after, after + _MP3_SEARCHED_BYTES):
        at, sizes = match.start(), []
        for _ in range(3):
            sizes.append(_mp3_frame(data, at).size_bytes)
            at += sizes[-1]
        if all(sizes):
            return match.start()
    return None


class _Mp3Frame(NamedTuple):
    size_bytes: int = 0
    frames: int = 0
    """The number of audio frames (samples per channel) in this MP3 frame."""


def _mp3_frame(data: bytes, at: int) -> _Mp3Frame:
    if at + 3 > len(data) or not _MP3_SYNC.match(data, at):
        return _Mp3Frame()
    version, bits = data[at + 1] >> 3 & 3, data[at + 2]
    kbps, frames = (_MP3_KBPS, 1152) if version == 3 else (_MP3_LOW_KBPS, 576)
    rate = _MP3_RATES[bits >> 2 & 3] // {3: 1, 2: 2, 0: 4}[version]
    if not rate or not kbps[bits >> 4]:
        return _Mp3Frame()
    return _Mp3Frame(frames * 125 * kbps[bits >> 4] // rate + (bits >> 1 & 1), frames)
