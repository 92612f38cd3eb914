"""Small datasets of every format. Each sample carries its number, so a test can tell which ones it got.

| format | a sample |
|---|---|
| jsonl, parquet, arrow, mds | ``number``, ``x`` (4 floats), ``label`` (0 or 1, follows from ``x``), ``text`` |
| csv | ``number``, ``x0`` to ``x3``, ``label``, ``text`` |
| text | ``text`` |
| webdataset | ``__key__`` (the number), ``npy`` (x), ``cls`` (label), ``txt`` |
| tokens | ``tokens``: ``CONTEXT + 1`` of them below ``VOCABULARY``; the first three spell the number |
| images | ``image``: 8 x 8, its first pixel spells the number; ``label``: its folder, of which there are ``files`` |
| audio | ``audio``: its first value spells the number; ``sampling_rate``; ``label``: its folder |
| npy | ``array``: the number, and x |
"""

from __future__ import annotations

import io
import json
import struct
import tarfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

CONTEXT = 8
VOCABULARY = 256
ROW_GROUP_ROWS = 8
"""Samples in a row group or record batch, so that a small ``chunk_bytes`` gives a file several chunks."""


def write_dataset(
    format: str, directory: Path, samples: int = 64, files: int = 4, first: int = 0
) -> Path:
    """Write the samples ``first``, ``first + 1``, ... in the order of their ids, and return the directory."""
    directory.mkdir(parents=True, exist_ok=True)
    bounds = [first + samples * file // files for file in range(files + 1)]
    parts = {f"part-{file:05}": range(bounds[file], bounds[file + 1]) for file in range(files)}
    if format == "mds":
        write_mds(directory, _MDS_COLUMNS, [list(map(_mds_row, part)) for part in parts.values()])
        return directory
    for name, numbers in parts.items():
        _WRITERS[format](directory / name, numbers)
    return directory


def number_of(sample: Mapping[str, Any]) -> int:
    """The number that ``write_dataset`` gave a sample of any format."""
    if "number" in sample:
        return int(sample["number"])
    if "__key__" in sample:
        return int(sample["__key__"])
    if "text" in sample:
        return int(sample["text"].split()[1])
    if "array" in sample:
        return int(sample["array"][0])
    if "audio" in sample:
        return int(sample["audio"][0][0] * 2**15)
    digits = sample["tokens"][:3] if "tokens" in sample else sample["image"][0][0]
    return int.from_bytes(bytes(int(digit) for digit in digits), "big")


def record(number: int) -> dict[str, Any]:
    """The sample with this number. Its floats are exact in every format."""
    x = [(number * prime % 64 - 31.5) / 16 for prime in (7, 11, 23, 37)]
    text = f"sample {number} says" + " more" * (number % 5)
    return {"number": number, "x": x, "label": int(x[0] + x[1] > 0), "text": text}


def npy_bytes(array: Any) -> bytes:
    buffer = io.BytesIO()
    np.save(buffer, array)
    return buffer.getvalue()


def image_bytes(pixels: Any, kind: str = "PNG", **options: Any) -> bytes:
    """An array, or an image of pillow, as a file."""
    from PIL import Image

    buffer = io.BytesIO()
    image = pixels if isinstance(pixels, Image.Image) else Image.fromarray(pixels)
    image.save(buffer, kind, **options)
    return buffer.getvalue()


def audio_bytes(
    frames: Any, rate: int = 16_000, kind: str = "WAV", subtype: str | None = None
) -> bytes:
    """An array of frames, or of frames and channels, as a file."""
    import soundfile

    buffer = io.BytesIO()
    soundfile.write(buffer, frames, rate, subtype, format=kind)
    return buffer.getvalue()


def write_tar(
    path: Path, members: Iterable[tuple[str, bytes]], format: int = tarfile.PAX_FORMAT
) -> None:
    with tarfile.open(path, "w", format=format) as archive:
        for name, data in members:
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))


def write_mds(
    directory: Path,
    columns: Mapping[str, tuple[str, int | None]],
    shards: Sequence[Sequence[Mapping[str, bytes]]],
    compression: tuple[str, Callable[[bytes], bytes]] | None = None,
) -> None:
    """Shards of encoded values, and their index.json. ``columns`` has the encoding and the fixed size of each."""
    directory.mkdir(parents=True, exist_ok=True)
    names = sorted(columns)
    config = {
        "column_encodings": [columns[name][0] for name in names],
        "column_names": names,
        "column_sizes": [columns[name][1] for name in names],
        "compression": compression and compression[0],
        "format": "mds",
        "hashes": [],
        "size_limit": 2**26,
        "version": 2,
    }
    entries = []
    for number, rows in enumerate(shards):
        name, data, packed = f"shard.{number:05}.mds", _mds_shard(config, rows), None
        raw = {"basename": name, "bytes": len(data), "hashes": {}}
        if compression:
            name, data = f"{name}.{compression[0].partition(':')[0]}", compression[1](data)
            packed = {"basename": name, "bytes": len(data), "hashes": {}}
        (directory / name).write_bytes(data)
        entries.append({**config, "raw_data": raw, "zip_data": packed, "samples": len(rows)})
    (directory / "index.json").write_text(json.dumps({"shards": entries, "version": 2}))


def _mds_shard(config: dict[str, Any], rows: Sequence[Mapping[str, bytes]]) -> bytes:
    names, head = config["column_names"], json.dumps(config, sort_keys=True).encode()
    varying = [name for name, size in zip(names, config["column_sizes"], strict=True) if not size]
    samples = [
        b"".join(struct.pack("<I", len(row[name])) for name in varying)
        + b"".join(row[name] for name in names)
        for row in rows
    ]
    offsets = np.cumsum([4 * (len(rows) + 2) + len(head), *map(len, samples)]).astype("<u4")
    return struct.pack("<I", len(rows)) + offsets.tobytes() + head + b"".join(samples)


_MDS_COLUMNS = {
    "number": ("int", 8),
    "x": ("ndarray:float32:4", 16),
    "label": ("int", 8),
    "text": ("str", None),
}


def _mds_row(number: int) -> dict[str, bytes]:
    one = record(number)
    return {
        "number": struct.pack("<q", number),
        "x": struct.pack("<4f", *one["x"]),
        "label": struct.pack("<q", one["label"]),
        "text": one["text"].encode(),
    }


def _jsonl(stem: Path, numbers: range) -> None:
    stem.with_suffix(".jsonl").write_text("".join(f"{json.dumps(record(n))}\n" for n in numbers))


def _text(stem: Path, numbers: range) -> None:
    stem.with_suffix(".txt").write_text("".join(f"{record(n)['text']}\n" for n in numbers))


def _csv(stem: Path, numbers: range) -> None:
    rows = [["number", "x0", "x1", "x2", "x3", "label", "text"]]
    rows += [[one["number"], *one["x"], one["label"], one["text"]] for one in map(record, numbers)]
    stem.with_suffix(".csv").write_text("".join(",".join(map(str, row)) + "\n" for row in rows))


def _table(numbers: range) -> Any:
    import pyarrow as pa

    types = {"number": pa.int64(), "x": pa.list_(pa.float32()), "label": pa.int64()}
    schema = pa.schema({**types, "text": pa.string()})
    return pa.Table.from_pylist(list(map(record, numbers)), schema)


def _parquet(stem: Path, numbers: range) -> None:
    import pyarrow.parquet as pq

    pq.write_table(_table(numbers), stem.with_suffix(".parquet"), row_group_size=ROW_GROUP_ROWS)


def _arrow(stem: Path, numbers: range) -> None:
    import pyarrow as pa

    table = _table(numbers)
    with pa.ipc.new_stream(str(stem.with_suffix(".arrow")), table.schema) as writer:
        writer.write_table(table, max_chunksize=ROW_GROUP_ROWS)


def _webdataset(stem: Path, numbers: range) -> None:
    members = []
    for one in map(record, numbers):
        key = f"{one['number']:08}"
        members.append((f"{key}.cls", str(one["label"]).encode()))
        members.append((f"{key}.npy", npy_bytes(np.array(one["x"], np.float32))))
        members.append((f"{key}.txt", one["text"].encode()))
    write_tar(stem.with_suffix(".tar"), members)


def _tokens(stem: Path, numbers: range) -> None:
    rows = [
        [*n.to_bytes(3, "big"), *((n + step) % VOCABULARY for step in range(CONTEXT - 2))]
        for n in numbers
    ]
    np.array(rows, "<u2").tofile(stem.with_suffix(".bin"))
    settings = {"dtype": "uint16", "context": CONTEXT, "vocabulary": VOCABULARY}
    stem.with_name("tokens.json").write_text(json.dumps(settings))


def _images(folder: Path, numbers: range) -> None:
    folder.mkdir(exist_ok=True)
    for number in numbers:
        pixels = np.full((8, 8, 3), int(folder.name[-5:]) * 60 % 256, np.uint8)
        pixels[0, 0] = list(number.to_bytes(3, "big"))
        (folder / f"{number:08}.png").write_bytes(image_bytes(pixels))


def _audio(folder: Path, numbers: range) -> None:
    folder.mkdir(exist_ok=True)
    for number in numbers:
        (folder / f"{number:08}.wav").write_bytes(audio_bytes(np.full(32, number, np.int16)))


def _npy(stem: Path, numbers: range) -> None:
    rows = [[number, *record(number)["x"]] for number in numbers]
    np.save(stem.with_suffix(".npy"), np.array(rows, np.float32).reshape(-1, 5))


_WRITERS: dict[str, Callable[[Path, range], None]] = {
    "jsonl": _jsonl,
    "text": _text,
    "csv": _csv,
    "parquet": _parquet,
    "arrow": _arrow,
    "webdataset": _webdataset,
    "tokens": _tokens,
    "images": _images,
    "audio": _audio,
    "npy": _npy,
}
FORMATS = (*_WRITERS, "mds")
