"""A rank runs the bytes that were submitted."""

from __future__ import annotations

import pytest

from distroml.errors import StoreError
from distroml.model.trees import name_of
from distroml.runtime.workspace.workdir.code import unpack_code
from tests.runtime.workspace.workdir.world import World, bounded

CODE = {
    "train.py": "train",
    "lib/model.py": "model",
    "lib/data.py": "data",
    "snapshot.pt": "from the laptop",
}


@pytest.mark.parametrize("node", ["a", "b"])
def test_programs_go_back_and_a_shipped_checkpoint_goes_on(world: World, node: str) -> None:
    (rank,) = world.start("a", CODE)
    assert (rank.files, rank.folder.code, rank.folder.saved) == (CODE, set(CODE), False)
    rank.do("write('train.py', 'edited'); os.remove('lib/model.py')")
    world.save(rank, {"snapshot.pt": "trained"})
    assert world.committed == {"snapshot.pt": "trained"}
    assert world.restart(node)[0].files == CODE | {"snapshot.pt": "trained"}


def test_what_has_not_changed_is_not_written_again(world: World) -> None:
    (rank,) = world.start("a", CODE)
    world.save(rank, {"ckpt.pt": "1"})
    before = {path: (rank.folder.path / path).stat().st_ctime_ns for path in rank.files}
    for nodes in ("a", "ab"):
        world.restart(nodes)
        assert {path: (rank.folder.path / path).stat().st_ctime_ns for path in rank.files} == before


def test_nothing_is_written_through_a_link_that_a_script_has_left(world: World) -> None:
    (outside := world.root / "outside").mkdir()
    (rank,) = world.start("a", CODE)
    rank.do(f"shutil.rmtree('lib'); os.symlink({str(outside)!r}, 'lib')")
    world.restart("a")
    assert not list(outside.iterdir())


def test_code_that_no_node_has_is_an_error(world: World) -> None:
    world.start("a", CODE)
    world.durable.path(name_of(b"train")).unlink()
    with pytest.raises(StoreError, match="no copy is left"):
        world.restart("b")


def test_an_adapter_gets_its_code_whatever_became_of_files_and_blobs(world: World) -> None:
    (rank,) = world.start("a", CODE)
    code = unpack_code(rank.plan, rank, bounded())
    (code / "train.py").write_text("other")
    world.copies["a"].own.path(name_of(b"train")).write_text("wrong")
    code = unpack_code(rank.plan, rank, bounded())
    assert {path: (code / path).read_text() for path in CODE} == CODE


def test_code_is_unpacked_however_many_of_its_blobs_are_damaged(world: World) -> None:
    files = {f"module_{number}.py": str(number) for number in range(20)}
    (rank,) = world.start("a", files)
    for text in files.values():
        world.copies["a"].own.path(name_of(text.encode())).write_text("x" * len(text))
    code = unpack_code(rank.plan, rank, bounded())
    assert {path: (code / path).read_text() for path in files} == files
