"""Files that a job writes to a directory appear whole, and a writer that is killed leaves nothing beside them."""

import os
import subprocess
import sys

import pytest

from distroml.runtime.datasets.stores.local import LocalStore

KILLED_IN_THE_SYNC = """
import os, sys
from distroml.runtime.datasets.stores.local import LocalStore
os.fsync = lambda _: os.kill(os.getpid(), 9)
LocalStore(sys.argv[1]).write("part.bin", b"tokens")
"""


def test_a_writer_that_is_killed_leaves_nothing(tmp_path):
    done = subprocess.run([sys.executable, "-c", KILLED_IN_THE_SYNC, tmp_path], timeout=60)
    assert (done.returncode, os.listdir(tmp_path)) == (-9, [])


@pytest.mark.parametrize("has_unnamed_files", [True, False])
def test_a_file_is_replaced_whole(tmp_path, monkeypatch, has_unnamed_files):
    if not has_unnamed_files:
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)  # fails to open, as on NFS
    for data in (b"first", b"second"):
        LocalStore(tmp_path).write("part.bin", data)
    assert {one.name: one.read_bytes() for one in tmp_path.iterdir()} == {"part.bin": b"second"}
