"""An export replaces its own files, and no others."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.cli.demo_dashboard.export import MANIFEST, export
from distroml.errors import InvalidRequest, StoreError

OLD = {"static/old.js": b"old script", "index.html": b"old page"}
NEW = {"static/new.js": b"new script", "index.html": b"new page"}


def contents(folder: Path) -> dict[str, bytes]:
    files = [one for one in folder.rglob("*") if one.is_file() and one.name != MANIFEST]
    return {one.relative_to(folder).as_posix(): one.read_bytes() for one in files}


def test_an_earlier_export_is_replaced_and_other_files_stay(tmp_path: Path) -> None:
    folder = tmp_path / "site/demo"
    export(OLD, folder)
    others = {"CNAME": b"example.org", "static/mine.js": b"mine", "copy.html": b"old page"}
    for name, body in others.items():
        (folder / name).write_bytes(body)
    export(NEW, folder)
    assert contents(folder) == NEW | others


@pytest.mark.parametrize("name", ["index.html", MANIFEST])
@pytest.mark.parametrize("exported_before", [False, True])
def test_nothing_is_written_where_a_file_of_others_is_in_the_way(
    tmp_path: Path, name: str, exported_before: bool
) -> None:
    if exported_before:
        export(OLD, tmp_path)
    (tmp_path / name).write_text("mine")
    before = contents(tmp_path)
    with pytest.raises(InvalidRequest, match=f"{name} was not written by this command"):
        export(NEW, tmp_path)
    assert contents(tmp_path) == before
    assert (tmp_path / name).read_text() == "mine"


def test_a_link_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "index.html").symlink_to("missing.html")
    with pytest.raises(InvalidRequest):
        export(NEW, tmp_path)


def test_a_folder_that_cannot_be_made_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StoreError, match=r"Cannot write the demo to .*file"):
        export(NEW, tmp_path / "file")
