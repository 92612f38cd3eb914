"""A script's logs end as in an undisturbed run, or are named. Each process here is a fork that ends without flushing."""

from __future__ import annotations

import csv
import fcntl
import gzip
import io
import logging
import logging.handlers
import lzma
import os
import pickle
import queue
import signal
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distroml.runtime.script.inside.injected.in_place.originals import Originals
from distroml.runtime.script.inside.injected.line import JOINS
from distroml.runtime.script.inside.injected.workdir.open_files import OpenFiles
from distroml.runtime.script.inside.state.logs.ends import TAIL_BYTES
from distroml.runtime.script.inside.state.logs.keeper import Logs

# ruff: noqa: SIM115
STEPS, RESUMES, DIES = 8, 4, 5
TIMEOUT_S = 60
LOG = "log"
Writer = tuple[Callable[[str], object], Callable[[], object]]
"""Writes a line, and closes the log."""


def in_child(folder: Path, work: Callable[[], object]) -> None:
    if (pid := os.fork()) == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(TIMEOUT_S)
            os.chdir(folder)
            work()
            os._exit(0)
        finally:
            traceback.print_exc()
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0


def watched(rank: int = 0) -> Logs:
    opened = OpenFiles(os.getcwd, "../claims")
    opened.install()
    opened.watch_gzip(gzip)
    return Logs(opened, rank)


class Run:
    """A script that writes a header, and a line in each step."""

    def __init__(self, root: Path, begin: Callable[[], Writer], width: int = 1) -> None:
        self.folder, self._note, self._said = root / "files", root / "note", root / "said"
        self.log, self._begin, self._width = self.folder / LOG, begin, width
        self.folder.mkdir(parents=True)

    def calm(self, *, is_watched: bool = False) -> bytes:
        in_child(self.folder, lambda: self._train(watched() if is_watched else None, STEPS))
        return self.log.read_bytes()

    def die(self) -> None:
        in_child(self.folder, lambda: self._train(watched(), DIES + 1))

    def recover(self) -> str:
        """Return the warnings."""
        originals = Originals(str(self.folder), str(self.folder.with_name("originals")))
        originals.note(LOG, sys.maxsize, is_rewritten=True)
        in_child(self.folder, lambda: self._train(watched(), STEPS, originals))
        return self._said.read_text()

    def _train(self, logs: Logs | None, steps: int, originals: Originals | None = None) -> None:
        write, close = self._begin()
        write("header\n")
        for step in range(RESUMES if originals else 0, steps):
            if originals and step == RESUMES:
                logs.flush()
                logs.load_state_dict(self._note.read_bytes())
                originals.put_back()
                self._said.write_text("\n".join(logs.rewind()))
            elif logs:
                logs.pass_boundary()
                if step == RESUMES:
                    self._note.write_bytes(logs.state_dict())
            write(str(step) * self._width + "\n")
        if steps == STEPS:
            close()
        os._exit(0)


def writer(file: Any) -> Writer:
    return file.write, file.close


def table() -> Writer:
    rows = csv.writer(file := Path(LOG).open("w", newline=""))
    return lambda line: rows.writerow(line.strip()), file.close


def binary() -> Writer:
    file = open(LOG, "wb")
    return lambda line: pickle.dump(line, file), file.close


def stdout() -> Writer:
    sys.stdout = open(LOG, "w")
    return print, sys.stdout.close


def handler() -> Writer:
    (logger := logging.Logger("train")).addHandler(logging.FileHandler(LOG))
    return logger.error, lambda: None


def queued() -> Writer:
    listener = logging.handlers.QueueListener(queue.Queue(), logging.FileHandler(LOG))
    listener.start()
    (logger := logging.Logger("train")).addHandler(logging.handlers.QueueHandler(listener.queue))
    return logger.error, listener.stop


def reopened(first_step: int = 0) -> Writer:
    def write(line: str) -> None:
        if line[0].isdigit() and int(line[0]) >= first_step:
            header = "" if os.path.exists(LOG) else "header\n"
            with open(LOG, "a") as file:
                file.write(header + line)

    return write, lambda: None


KINDS: dict[str, Callable[[], Writer]] = {
    "w": lambda: writer(open(LOG, "w")),
    "a": lambda: writer(open(LOG, mode="a")),
    "utf-16": lambda: writer(open(LOG, "w+", encoding="utf-16")),
    "begun in the lost step": lambda: reopened(DIES),
    **{one.__name__: one for one in (table, binary, stdout, handler, queued, reopened)},
}


@pytest.mark.integration
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("lost", ["process", "node"])
def test_each_line_is_there_once(tmp_path: Path, kind: str, lost: str) -> None:
    run = Run(tmp_path / "job", KINDS[kind])
    run.die()
    if lost == "node":
        run.log.unlink()
    assert run.recover() == ""
    assert run.log.read_bytes() == Run(tmp_path / "plain", KINDS[kind]).calm()


@pytest.mark.parametrize("mode", ["wt", "at"])
def test_gzip_is_continued_and_a_calm_run_has_its_own_bytes(tmp_path: Path, mode: str) -> None:
    plain, calm, run = (
        Run(tmp_path / name, lambda: writer(gzip.open(LOG, mode)), width=100) for name in "abc"
    )
    after_time = slice(8, None)
    assert calm.calm(is_watched=True)[after_time] == plain.calm()[after_time]
    run.die()
    assert run.recover() == ""
    assert gzip.decompress(run.log.read_bytes()) == gzip.decompress(plain.log.read_bytes())


def test_the_end_of_a_long_log_survives_its_node_and_a_larger_loss_is_named(tmp_path: Path) -> None:
    plain, recent, old = (Run(tmp_path / name, KINDS["a"], width=TAIL_BYTES) for name in "abc")
    for run, copied_steps in ((recent, RESUMES - 0.5), (old, 1)):
        run.die()
        os.truncate(run.log, int(copied_steps * TAIL_BYTES))
    assert (recent.recover(), recent.log.read_bytes()) == ("", plain.calm())
    assert old.recover() == "log lacks 49,163 bytes that the lost process had written"


def test_the_lines_of_another_rank_stay(tmp_path: Path) -> None:
    def survive() -> None:
        watched(rank=1).pass_boundary()
        with open(LOG, "a") as file:
            file.write("survivor\n")

    run = Run(tmp_path, KINDS["a"])
    run.die()
    in_child(run.folder, survive)
    assert run.recover() == "log may get the lines of the repeated steps twice"
    assert run.log.read_text().split() == ["header", *"01234", "survivor", *"4567"]


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_new_process_leaves_a_log_alone_to_which_a_survivor_still_writes(
    tmp_path: Path, mode: str
) -> None:
    def join() -> None:
        os.environ.update({JOINS: "1", "RANK": "1"})
        sys.modules.setdefault("torch", sys)
        survivors, logs = open(LOG, "a"), watched(rank=1)
        (own := open(LOG, mode)).write("header\n")
        assert own.name == LOG
        print("survivor", file=survivors, flush=True)
        logs.flush()
        assert not list(logs.rewind())
        print("newcomer", file=own, flush=True)

    run = Run(tmp_path, KINDS["a"])
    run.die()
    in_child(run.folder, join)
    assert run.log.read_text().split() == ["header", *"01234", "survivor", "newcomer"]


def test_a_log_that_was_replaced_is_not_truncated(tmp_path: Path) -> None:
    run = Run(tmp_path, KINDS["a"], width=TAIL_BYTES)
    run.die()
    run.log.write_bytes(other := b"x" * STEPS * TAIL_BYTES)
    assert "log was rewritten" in run.recover()
    assert run.log.read_bytes().startswith(other)


@pytest.mark.parametrize(
    ("begin", "warning"),
    [
        (lambda: writer(lzma.open(LOG, "wt", preset=0)), "log lacks what lzma had"),
        (lambda: writer(open("../outside", "w")), "/outside lacks 8 bytes"),
        (lambda: writer(open(f"{os.getpid()}.log", "w")), ".log was open in the lost process"),
    ],
)
def test_what_cannot_be_continued_is_named(
    tmp_path: Path, begin: Callable[[], Writer], warning: str
) -> None:
    run = Run(tmp_path, begin)
    run.die()
    assert warning in run.recover()


def test_a_script_does_not_notice_that_its_files_are_watched(tmp_path: Path) -> None:
    def cannot_lock() -> None:
        with pytest.raises(BlockingIOError):
            fcntl.lockf(open("lock", "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)

    def script() -> None:
        logs = watched()
        assert pickle.loads(pickle.dumps(open)) is io.open is type("A", (), {"open": open})().open
        open("dropped", "w").write("closed at once")
        assert Path("dropped").read_text() == "closed at once"
        unread = open(os.pipe()[1], "wb", buffering=2**22)
        unread.write(bytes(2**21))
        files = [open(name, "w") for name in ("lock", "closed", "detached", "gone", b"\xff")]
        for file in files:
            file.write("text")
        fcntl.lockf(files[0], fcntl.LOCK_EX)
        files[1].close()
        files[2].detach()
        os.remove("gone")
        for _ in range(2):
            logs.pass_boundary()
            logs.state_dict()
        assert Path("lock").stat().st_size == len("text")
        in_child(Path.cwd(), cannot_lock)
        os._exit(0)  # closing the pipe would flush it

    (tmp_path / "files").mkdir()
    in_child(tmp_path / "files", script)
