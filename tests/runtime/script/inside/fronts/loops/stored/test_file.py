"""The file of stored marks opens as people save it, and a broken one is named."""

import pytest

from distroml.local_cluster.drill.patch import storing
from distroml.runtime.script.inside.fronts.loops.stored import file
from distroml.runtime.script.inside.fronts.loops.stored.reading import text_in
from tests.runtime.script.inside.fronts.loops.stored.marks import marks_in

SOURCE = 'def fit(data):\n for x in data["é\\n"]:  # batches\n  pass'
VERSION_1 = """
version = 1

[[marks]]
module = "coach"
function = "fit"
statement = "for x in data['é\\\\n']"
index = 0
mark = "batches"
digest = "27eefeb95c470df6"
"""


def read(folder, data):
    (folder / file.NAME).write_bytes(data)
    return file.parse(text_in(folder)).marks


def test_a_file_of_version_1_still_names_its_code(tmp_path):
    assert read(tmp_path, VERSION_1.encode()) == marks_in(SOURCE, module="coach")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_it_opens_as_editors_save_it(tmp_path, encoding):
    marks = marks_in(SOURCE, file="a b/train.py")
    assert read(tmp_path, file.text_of(marks).replace("\n", "\r\n").encode(encoding)) == marks


def test_a_missing_or_emptied_file_has_no_marks(tmp_path):
    assert text_in(tmp_path) == ""
    assert read(tmp_path, b"# none\n") == []


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"<<<<<<< HEAD\n", "line 1"),
        (b"version = 2\nmore = 1", "version 2"),
        (VERSION_1.replace("batches", "steps").encode(), r"marks\[0\].mark"),
        (VERSION_1.replace('module = "coach"', "").encode(), "either 'file' or 'module'"),
        (VERSION_1.encode("latin-1"), "UTF-8"),
        (b"#" * 40_000, "more than 32 KiB"),
    ],
    ids=["conflict", "later", "mark", "no source", "encoding", "size"],
)
def test_what_is_wrong_is_named(tmp_path, data, words):
    with pytest.raises(file.Unreadable, match=words):
        read(tmp_path, data)


def test_a_drill_keeps_the_marks_of_other_programs_and_drops_outdated_ones():
    other, outdated, own = (marks_in(SOURCE, module=name) for name in ("other", "old", "own"))
    text = storing.merged(
        file.text_of([*other, *outdated, *own], ["a"]), own, ["b"], changed={"old"}
    )
    assert file.parse(text) == file.Stored(packages=["a", "b"], marks=[*other, *own])


def test_a_file_that_was_edited_during_the_drill_stays(tmp_path):
    (tmp_path / file.NAME).write_text("# mine")
    assert "has changed" in storing.store(tmp_path, "", "version = 1")
    assert text_in(tmp_path) == "# mine"
