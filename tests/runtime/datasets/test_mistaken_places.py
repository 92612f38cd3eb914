"""What people give as a place because other tools take it: a pattern, or an address on the web."""

from __future__ import annotations

from pathlib import Path

import pytest
from fsspec.implementations.memory import MemoryFileSystem

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.stores.fsspec_store import FsspecDataStore
from distroml.runtime.datasets.stores.opening import open_store, place_of


@pytest.mark.parametrize("pattern", ["*.jsonl", "*/train/part-*"])
def test_a_pattern_in_a_path_is_sent_to_include(tmp_path: Path, pattern: str) -> None:
    with pytest.raises(InvalidDataset) as refused:
        build_index(open_store(tmp_path / pattern), Parsing())
    assert f"give the folder, and --include '/{pattern}'" in refused.value.detail


def test_a_pattern_in_a_bucket_is_sent_to_include() -> None:
    files = MemoryFileSystem()
    files.pipe_file("patterns/wiki/a.jsonl", b"{}")
    try:
        with pytest.raises(InvalidDataset, match=r"give the folder, and --include '/\*\.jsonl'"):
            build_index(
                FsspecDataStore(place_of("gs://patterns/wiki/*.jsonl"), lambda: files), Parsing()
            )
    finally:
        files.rm("patterns", recursive=True)


def test_a_folder_with_a_star_in_its_name_is_read(tmp_path: Path) -> None:
    (tmp_path / "a*").mkdir()
    (tmp_path / "a*" / "a.jsonl").write_text('{"n": 1}')
    assert build_index(open_store(tmp_path / "a*"), Parsing()).extent.samples == 1


def test_files_on_the_web_are_to_be_downloaded() -> None:
    with pytest.raises(InvalidDataset, match="Download the files"):
        place_of("https://example.org/a.jsonl")
