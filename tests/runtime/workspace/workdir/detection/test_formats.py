"""No beginning of a file passes for the whole, and no contents make the check fail."""

from __future__ import annotations

import io
import json
import pickle
import tempfile
from collections.abc import Callable

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.runtime.workspace.workdir.detection.formats import is_complete


def written(save: Callable[..., None]) -> bytes:
    save(buffer := io.BytesIO(), np.zeros((8, 8)))
    return buffer.getvalue()


FILES = {
    "zip": written(np.savez),
    "array": written(np.save),
    "pickle": pickle.dumps({"step": 1, "text": "." * 50}),
    "json": json.dumps({"a": {"b": 1}, "c": "é"}, indent=1).encode(),
    "safetensors": safetensors.numpy.save({"w": np.zeros(16)}),
}


def verdict(data: bytes) -> bool | None:
    with tempfile.TemporaryFile(buffering=0) as file:
        return is_complete("ckpt", file.fileno(), file.write(data))


@pytest.mark.parametrize("kind", FILES)
def test_only_the_whole_file_is_complete(kind: str) -> None:
    data = FILES[kind]
    assert verdict(data) is (None if kind == "safetensors" else True)
    assert verdict(data[:-1]) is False
    assert not any(verdict(data[:size]) for size in range(len(data)))


@settings(deadline=None, derandomize=True)
@given(st.sampled_from(list(FILES.values())), st.integers(0, 100), st.binary(max_size=8))
def test_any_contents_get_a_verdict(data: bytes, at: int, other: bytes) -> None:
    assert verdict(data[:at] + other + data[at + len(other) :]) in (True, False, None)
