"""Storing marks never destroys a file that this release cannot read."""

import pytest

from distroml.local_cluster.drill.patch import storing
from distroml.runtime.script.inside.fronts.loops.stored import file
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in


@pytest.mark.parametrize(
    "old", [b"version = 2\n", b"<<<<<<< HEAD\nversion = 1\n", b"\xe9", b"#" * 40_000]
)
def test_an_unreadable_file_stays(tmp_path, old):
    (path := tmp_path / file.NAME).write_bytes(old)
    problem = storing.store(tmp_path, text_in(tmp_path), file.text_of([]))
    assert path.read_bytes() == old
    assert file.NAME in problem
    assert "Mend or delete it" in problem


def test_a_readable_file_is_replaced(tmp_path):
    (tmp_path / file.NAME).write_text(file.text_of([]))
    new = file.text_of([], ["timm"])
    assert storing.store(tmp_path, text_in(tmp_path), new) == ""
    assert text_in(tmp_path) == new
