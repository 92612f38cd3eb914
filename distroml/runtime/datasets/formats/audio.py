"""Audio folders. Each file is a sample with a float32 waveform [channels, frames] and a sampling rate."""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any, Final

import numpy as np
import soundfile
from numpy.typing import NDArray

from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.formats.audio_framing import framing_of
from distroml.runtime.datasets.formats.folders import CHANNELS, SAMPLING_RATE, Folder
from distroml.runtime.datasets.formats.interface import Chunk, Format, Sample
from distroml.runtime.datasets.formats.tally import Broken
from distroml.runtime.datasets.index import Field

MAX_VALUES = 2**28
"""The maximum number of values in a waveform, since a small file can decompress to gigabytes."""

_BLOCK_VALUES: Final = 2**20
_UNKNOWN_FRAMES: Final = 2**63 - 1


class Audio(Folder):
    name = field = "audio"
    options = (*Folder.options, "audio")

    def settings_of(self, parsing: Parsing) -> dict[str, Any]:
        return {"audio": "bytes"} if parsing.audio == "bytes" else {}

    def fields_of(self, settings: dict[str, Any]) -> tuple[Field, ...]:
        return Field("audio", settings.get("audio", "audio")), Field(SAMPLING_RATE, "int64")

    def checked(self, data: bytes) -> dict[str, Any]:
        waveform, rate = _decoded(data)
        return {SAMPLING_RATE: rate, CHANNELS: len(waveform)}

    def sample_of(self, chunk: Chunk) -> Sample:
        value = bytes(chunk.data) if "audio" in chunk.settings else _decoded(chunk.data)[0]
        return {"audio": value, SAMPLING_RATE: chunk.note[SAMPLING_RATE]}


class _Bytes(io.BytesIO):
    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        # A corrupt header can cause a seek to any offset, and an error in libsndfile's callback would only be printed.
        with suppress(ValueError, OverflowError):
            super().seek(offset, whence)
        return self.tell()


class _Stream(soundfile.SoundFile):  # type: ignore[misc]
    def seekable(self) -> bool:
        # Otherwise soundfile seeks after each read, which fails in a FLAC file of unknown length.
        return False


def _decoded(data: bytes) -> tuple[NDArray[np.float32], int]:
    start, least_frames = framing_of(data)
    try:
        with _Stream(_Bytes(data[start:])) as stream:
            if stream.format == "FLAC" and stream.frames != _UNKNOWN_FRAMES:
                least_frames = stream.frames
            rate, blocks = stream.samplerate, _blocks(stream)
    except soundfile.LibsndfileError as error:
        reason = error.error_string.removeprefix("Error : ").rstrip(".")
        raise Broken(f"the audio cannot be decoded ({reason})") from None
    if (frames := sum(map(len, blocks))) < least_frames:
        raise Broken(f"only {frames:,} of at least {least_frames:,} frames can be decoded")
    if not frames:
        raise Broken("the audio has no frames")
    waveform = np.empty((blocks[0].shape[1], frames), np.float32)
    np.concatenate(blocks, out=waveform.T)
    return waveform, rate


def _blocks(stream: _Stream) -> list[NDArray[np.float32]]:
    """Read blocks until the stream ends, since the length that a file declares may be wrong."""
    blocks: list[NDArray[np.float32]] = []
    frames, values = min(stream.frames, _BLOCK_VALUES // stream.channels), 0
    while len(block := stream.read(frames, "float32", always_2d=True)):
        blocks.append(block)
        if (values := values + block.size) > MAX_VALUES:
            raise Broken(f"the audio has more than {MAX_VALUES:,} values; cut it into clips")
    return blocks


FORMAT: Format = Audio()
