"""Event files as the real writer leaves them."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest

from distroml.runtime.script.worker.progress.metrics.tensorboard import (
    MAX_ENTRIES,
    MAX_RECORDS,
    EventReader,
)

pytestmark = pytest.mark.frameworks

pytest.importorskip("tensorboard")


def writer(directory: Path):
    from torch.utils.tensorboard import SummaryWriter

    return SummaryWriter(str(directory))


def write_losses(directory: Path, steps: int) -> Path:
    with writer(directory) as board:
        for step in range(steps):
            board.add_scalar("loss", step / 2, step)
    (path,) = directory.glob("*tfevents*")
    return path


def losses(steps: int) -> list[tuple[int, dict[str, float]]]:
    return [(step, {"loss": step / 2}) for step in range(steps)]


def test_scalars_of_every_style_are_read_and_nothing_else(tmp_path: Path) -> None:
    reader = EventReader(tmp_path)
    with writer(tmp_path / "runs" / "first try") as board:
        board.add_scalar("Loss/train", 0.5, 300)
        board.add_text("long", "text" * 10_000, 300)
        board.add_text("short", "text", 300)
        board.add_histogram("weights", np.arange(10), 300)
        board.add_scalar("größe", 0.25, 300, new_style=True)
        board.add_scalar("exact", 0.1, 301, new_style=True, double_precision=True)
        board.add_scalar("before the beginning", 1, -1)
    assert reader.read() == [(300, {"Loss/train": 0.5, "größe": 0.25}), (301, {"exact": 0.1})]
    assert reader.read() == []


def test_what_was_written_before_the_reader_was_made_is_left_out(tmp_path: Path) -> None:
    with writer(tmp_path) as board:
        board.add_scalar("loss", 1, 1)
        board.flush()
        reader = EventReader(tmp_path)
        board.add_scalar("loss", 2, 2)
    assert reader.read() == [(2, {"loss": 2})]


def test_a_file_may_grow_by_any_part_of_a_record(tmp_path: Path) -> None:
    reader = EventReader(tmp_path)
    path = write_losses(tmp_path, 3)
    whole, found = path.read_bytes(), []
    for size in range(len(whole) + 1):
        path.write_bytes(whole[:size])
        found += reader.read()
    assert found == losses(3)


def test_a_damaged_byte_never_gives_a_wrong_value(tmp_path: Path) -> None:
    readers = [EventReader(tmp_path) for _ in range(1000)]
    path = write_losses(tmp_path, 3)
    whole = path.read_bytes()
    for at, byte in enumerate(whole):
        path.write_bytes(whole[:at] + bytes([byte ^ 0x42]) + whole[at + 1 :])
        assert all(reading in losses(3) for reading in readers[at].read())


def test_one_tag_in_two_directories_is_two_metrics(tmp_path: Path) -> None:
    reader = EventReader(tmp_path)
    write_losses(tmp_path / "train", 1)
    write_losses(tmp_path / "validation", 1)
    assert reader.read() == [(0, {"loss": 0, "validation/loss": 0})]


def test_much_is_read_in_parts_and_at_the_end_at_once(tmp_path: Path) -> None:
    in_parts, at_once = EventReader(tmp_path), EventReader(tmp_path)
    for number in range(MAX_ENTRIES):
        (tmp_path / f"{number}.txt").touch()
    write_losses(tmp_path / "runs", MAX_RECORDS + 10)
    assert in_parts.read() == []
    first, second = in_parts.read(), in_parts.read()
    assert len(first) <= MAX_RECORDS
    assert first + second == at_once.read(final=True) == losses(MAX_RECORDS + 10)


def test_pipes_loops_and_files_that_vanish_do_no_harm(tmp_path: Path) -> None:
    reader = EventReader(tmp_path)
    os.mkfifo(tmp_path / "events.out.tfevents.pipe")
    (tmp_path / "loop").symlink_to(tmp_path)
    path = write_losses(tmp_path / "runs", 2)
    assert reader.read() == losses(2)
    path.unlink()
    assert reader.read() == []
