"""A forked process takes the page faults that its sibling has had, and its memory stays as it is."""

from __future__ import annotations

import subprocess
import sys

import pytest

from distroml.common.host.memory import prefault

PAGES = 4000
SIBLINGS = f"""
import mmap, os, resource
from distroml.common.host.memory import prefault

memory = mmap.mmap(-1, 2 * {PAGES} * mmap.PAGESIZE, mmap.MAP_PRIVATE)
memory.madvise(mmap.MADV_NOHUGEPAGE)
memory.write(b"p" * len(memory))

def faults_of_writing(first):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for page in range(first, 2 * {PAGES}, 2):
        memory[page * mmap.PAGESIZE] = 0
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

(done, tell), (ends, lives) = os.pipe(), os.pipe()
if (sibling := os.fork()) == 0:
    faults_of_writing(0)
    os.write(tell, b".")
    os.close(lives)
    os.read(ends, 1)
elif os.read(done, 1) and os.fork() == 0:
    for span in prefault.used_by(sibling):
        prefault.touch(span)
    print(memory[:].count(b"p") == len(memory), faults_of_writing(0), faults_of_writing(1))
else:
    os.wait()
"""


@pytest.mark.integration
def test_prefault_copies_only_the_pages_that_a_sibling_wrote() -> None:
    said = subprocess.check_output([sys.executable, "-c", SIBLINGS], text=True, timeout=60)
    unchanged, same_pages, other_pages = said.split()
    assert unchanged == "True"
    assert int(same_pages) < PAGES / 10
    assert int(other_pages) >= PAGES


def test_a_sibling_that_has_ended_is_an_os_error() -> None:
    with subprocess.Popen(["true"]) as ended:
        pass
    with pytest.raises(FileNotFoundError):
        list(prefault.used_by(ended.pid))
