"""What a worker says of itself."""

from __future__ import annotations

import os

import pytest

from distroml.runtime.control.worker_side import console
from distroml.runtime.control.worker_side.error_text import printed


def test_an_error_is_followed_by_no_empty_line(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    monkeypatch.setattr(console, "_log", writer)
    console.say(printed(ValueError("no such file")))
    console.say("next")
    os.close(writer)
    with open(reader, "rb") as file:
        assert file.read() == b"ValueError: no such file\nnext\n"
