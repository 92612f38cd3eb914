from __future__ import annotations

from pathlib import Path

import pytest

from tests.suite import references


async def test_a_result_is_computed_once_unless_its_file_is_damaged(tmp_path: Path) -> None:
    file, results = tmp_path / "cache" / "one.json", iter("12")

    async def compute() -> references.Digests:
        return {"job": next(results)}

    assert [await references.kept(file, compute) for _ in range(2)] == [{"job": "1"}] * 2
    file.write_text('{"job": ')
    assert await references.kept(file, compute) == {"job": "2"}
    assert list(file.parent.iterdir()) == [file]


def test_other_inputs_or_other_kernels_have_another_result(monkeypatch: pytest.MonkeyPatch) -> None:
    first = references.file_for("abc", b"one")
    assert references.file_for("abc", b"one") == first
    second = references.file_for("abc", b"two")
    monkeypatch.setenv("ATEN_CPU_CAPABILITY", "other")
    assert len({first, second, references.file_for("abc", b"two")}) == 3
