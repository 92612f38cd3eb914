"""Which kills get a worker's memory estimate."""

from __future__ import annotations

import pytest

from distroml.runtime.control.memory_notes import MemoryNote, explain_kill, host_note_in


@pytest.mark.parametrize(
    ("error", "is_warning", "of_gpu", "is_explained"),
    [
        ("out of memory: killed at the worker's limit", False, False, True),
        ("", True, False, True),
        ("", False, False, False),
        ("", True, True, False),
        ("the forkserver of its node ended", True, False, False),
    ],
)
def test_memory_note_explains_only_kills_likely_caused_by_host_memory(
    error: str, is_warning: bool, of_gpu: bool, is_explained: bool
) -> None:
    note = host_note_in(["loss 0.3", MemoryNote("The sum.", is_warning).line(of_gpu=of_gpu)])
    explained = explain_kill(error, note)
    assert explained.endswith(". The sum.") if is_explained else explained == error
