"""A script that restarts only in order to grow is not ended in the middle of a save."""

import os
import signal
from types import SimpleNamespace

import pytest

from distroml.runtime.control.worker_side.barriers import BarrierTimeout
from distroml.runtime.workspace.external.between_saves import Votes, is_saving
from distroml.runtime.workspace.external.journals import Written
from distroml.runtime.workspace.external.open_files import open_for_writing

LONG_NS = 10**12


@pytest.mark.parametrize(
    ("written", "open_files", "quiet_ns", "strictly", "leniently"),
    [
        (Written({"last.pt": 5, "progress.json": 0}), {"progress.json"}, LONG_NS, False, False),
        (Written({"last.pt": 0}), set(), LONG_NS, True, False),
        (Written({"last.pt": 5}), {"last.pt"}, LONG_NS, True, True),
        (Written(running=1), set(), LONG_NS, True, True),
        (Written(early=["/last.pt"]), set(), 1, True, False),
    ],
)
def test_what_counts_as_a_save_in_progress(written, open_files, quiet_ns, strictly, leniently):
    assert is_saving(written, open_files, quiet_ns, is_strict=True) == strictly
    assert is_saving(written, open_files, quiet_ns, is_strict=False) == leniently


def test_only_files_that_are_open_for_writing_are_found(tmp_path):
    (tmp_path / "read").touch()
    with (tmp_path / "written").open("w"), (tmp_path / "read").open():
        found = {path for path in open_for_writing(os.getpid()) if str(tmp_path) in path}
    assert found == {str(tmp_path / "written")}


def test_a_script_is_ended_while_it_is_suspended_and_only_if_no_rank_saves():
    def meet(name, timeout_s, value):
        if name.endswith("1"):
            return 1
        raise BarrierTimeout

    sent = []
    votes = Votes(SimpleNamespace(meet=meet), lambda is_strict: False, sent.append)
    ended = [votes.end_if_between_saves(lambda: sent.append("end")) for _ in range(2)]
    assert ended == [False, True]
    assert sent == [signal.SIGSTOP, signal.SIGCONT, signal.SIGSTOP, "end", signal.SIGCONT]
