from __future__ import annotations

from pathlib import Path

import pytest

from distroml.cli import exporting
from distroml.errors import InvalidRequest
from distroml.spec.frameworks.exports import EXPORTERS, FOLDER, Exporter


def write(output: Path, name: str, *, force: bool = False, fails: bool = False) -> None:
    exporting.check_replaceable(output, force=force)
    with exporting.drafting(output) as (weights, draft):
        weights.touch()
        draft.mkdir()
        (draft / name).touch()
        if fails:
            raise OSError


def names(folder: Path) -> set[str]:
    return {one.name for one in folder.iterdir()}


def test_only_a_complete_export_replaces_an_earlier_one(tmp_path: Path) -> None:
    write(output := tmp_path / "trained", "first")
    with pytest.raises(InvalidRequest, match="--force"):
        write(output, "second")
    with pytest.raises(OSError):
        write(output, "second", force=True, fails=True)
    assert names(output) == {"first", exporting.MARK}
    write(output, "third", force=True)
    assert (names(tmp_path), names(output)) == ({"trained"}, {"third", exporting.MARK})


def test_no_other_folder_is_replaced(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").touch()
    with pytest.raises(InvalidRequest, match="other files"):
        write(tmp_path, "weights", force=True)


@pytest.mark.parametrize(
    ("framework", "options", "words"),
    [
        ("pytorch", [], "must end in .safetensors or .pt"),
        ("tensorflow", [], "must end in .keras"),
        ("jax", ["merge"], "--merge is not for"),
        ("huggingface", [], r"needs not_installed .* pip install '\.\[huggingface\]'"),
    ],
)
def test_what_cannot_be_written_is_refused(
    monkeypatch: pytest.MonkeyPatch, framework: str, options: list[str], words: str
) -> None:
    monkeypatch.setitem(EXPORTERS, "huggingface", Exporter("not_installed", (FOLDER,)))
    with pytest.raises(InvalidRequest, match=words):
        exporting.exporter_for(framework, Path("trained"), options)
