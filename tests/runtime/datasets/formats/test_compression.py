"""Files that are compressed as a whole."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import random
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from distroml.runtime.datasets.formats import compression
from distroml.runtime.datasets.indexing import scanning
from tests.runtime.datasets.indexed import index_of, samples_of
from tests.runtime.datasets.samples import FORMATS, number_of, write_dataset
from tests.runtime.datasets.written import Files, numbered, read, refusal

PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "gz": gzip.compress,
    "zst": zstandard.compress,
    "bz2": bz2.compress,
    "xz": lambda data: lzma.compress(data, preset=0),
}


@pytest.mark.parametrize("suffix", PACKERS)
class TestEachCompression:
    def test_all_members_are_read_as_one_chunk(self, suffix: str) -> None:
        pack = PACKERS[suffix]
        data = pack(numbered(0, 100)) + pack(b"") + pack(numbered(100, 100)) + bytes(4)
        found = read({f"a.jsonl.{suffix}": data, "b.jsonl": data}, chunk_bytes=256)
        assert found.column("n") == 2 * list(range(200))
        assert found.index.chunks["length"].tolist() == [len(data)] * 2

    def test_more_than_is_unpacked_at_a_time(
        self, suffix: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(compression, "_PIECE_BYTES", 100)
        monkeypatch.setattr(compression, "_ZSTD_STEP_BYTES", 30)
        plain = random.Random(1).randbytes(1000) + bytes(5000)
        data = 3 * PACKERS[suffix](plain)
        assert (
            b"".join(compression.unpacked(compression.codec_of(data), io.BytesIO(data).read))
            == 3 * plain
        )

    @pytest.mark.parametrize("lost", [1, 40])
    def test_a_file_that_is_cut_short_is_named(self, suffix: str, lost: int) -> None:
        files: Files = {
            "a.jsonl": numbered(0),
            "b.jsonl": PACKERS[suffix](numbered(1, 300))[:-lost],
        }
        assert "b.jsonl: it is compressed with" in refusal(files)
        assert read(files, on_error="skip").column("n") == [0]

    def test_what_follows_the_last_member_is_not_dropped_silently(self, suffix: str) -> None:
        assert "damaged" in refusal({"a.jsonl": PACKERS[suffix](numbered(0)) + numbered(1, 5)})

    def test_unpacking_has_a_limit(self, suffix: str, monkeypatch: pytest.MonkeyPatch) -> None:
        data = PACKERS[suffix](numbered(0, 300))
        monkeypatch.setattr(compression, "MAX_UNPACKED_BYTES", 1000)
        assert "unpacked it has more than 1,000 bytes" in refusal({"a.jsonl": data})


@pytest.mark.parametrize("format", FORMATS)
def test_any_format_may_be_compressed(tmp_path: Path, format: str) -> None:
    for path in write_dataset(format, tmp_path, samples=24, files=2).rglob("*"):
        if path.is_file() and path.suffix != ".json":
            path.write_bytes(gzip.compress(path.read_bytes()))
    index = index_of(tmp_path, chunk_bytes=256)
    assert index.extent.chunks == index.extent.files
    assert list(map(number_of, samples_of(tmp_path, index))) == list(range(24))


def test_a_large_chunk_is_warned_of(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scanning, "LARGE_CHUNK_BYTES", 1000)
    files: Files = {"a.jsonl": numbered(0, 1000), "b.jsonl.gz": gzip.compress(numbered(0, 1000))}
    (warning,) = read(files, chunk_bytes=256).index.summary.warnings
    assert warning.startswith("b.jsonl.gz can only be read in a piece")
    assert "dataset prepare" in warning
