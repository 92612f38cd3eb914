"""What a restart learns from the notes that its ranks have left."""

from distroml.runtime.script.inside.restore.rollback import notes
from distroml.runtime.script.inside.restore.rollback.notes import Notes


def test_the_rank_that_got_furthest_in_the_newest_start_counts():
    found = [
        Notes(3, attempts=1, decisions={0: [b"a"], 7: [b"b"]}),
        Notes(3, decisions={0: [b"a"], 7: [b"b", b"c"]}),
        Notes(2, attempts=2, decisions={7: [b"x", b"y", b"z"]}),
    ]
    assert notes.merged(found, 2) == Notes(2, 1, {0: [b"a"], 7: [b"b", b"c"]})


def test_notes_from_before_the_snapshot_do_not_count():
    assert notes.merged([Notes(1, attempts=2, decisions={0: [b"a"]})], 2) == Notes(2)


def test_a_damaged_file_is_passed_over(tmp_path):
    for rank in range(2):
        notes.write(tmp_path, rank, Notes(rank))
    (tmp_path / "0.notes").write_bytes(b"\x83")
    assert notes.read(tmp_path) == [Notes(1)]
