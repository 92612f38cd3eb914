"""What ``distroml dataset`` refuses and sends by itself. ``tests/integration/test_dataset_commands.py`` has the rest."""

from __future__ import annotations

import base64
import io
import json
from pathlib import Path

import pytest
from PIL import Image

from distroml.cli.commands.datasets.samples import picture
from distroml.cli.commands.datasets.text import place
from distroml.client.code.preparing import TOKENIZER, packed
from tests.cli.conftest import Cli


@pytest.mark.parametrize(
    ("line", "told"),
    [
        ("sample wiki --random --longest", "only one of"),
        ("sample wiki --at 0 --random", "only one of"),
        ("sample wiki --seed 1", "no effect without --random"),
        ("add wiki here --chunk-bytes much", "--chunk-bytes: 'much' is not a size"),
        ("prepare wiki --as x --tokenizer none.json", "none.json cannot be read"),
        (f"prepare wiki --as x --tokenizer {__file__}", "is not JSON"),
        ("prepare wiki --as x --code .", "no effect without a transform"),
        ("rm ..", "names no dataset"),
    ],
)
def test_wrong_usage_is_said_before_a_node_is_asked(cli: Cli, line: str, told: str) -> None:
    result = cli("dataset", *line.split())
    assert (result.code, result.out) == (2, "")
    assert told in result.err


def test_a_thumbnail_has_two_pixels_in_a_character() -> None:
    image, file = Image.new("RGB", (1, 3)), io.BytesIO()
    image.putdata([(1, 2, 3), (4, 5, 6), (7, 8, 9)])
    image.save(file, "PNG")
    assert list(picture(f"data:image/png;base64,{base64.b64encode(file.getvalue()).decode()}")) == [
        "\x1b[38;2;1;2;3;48;2;4;5;6m\u2580\x1b[0m",
        "\x1b[38;2;7;8;9;49m\u2580\x1b[0m",
    ]
    assert not list(picture("data:image/png;base64,AAAA"))


def test_only_what_a_preparation_needs_goes_along(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    files = {
        "model/tokenizer.json": "{}",
        "model/tokenizer_config.json": json.dumps({"eos_token": {"content": "<end>"}}),
        "out/part-0000-0000.bin": "of an earlier attempt",
        "cleaning.py": "",
    }
    for path, text in files.items():
        Path(path).parent.mkdir(exist_ok=True)
        Path(path).write_text(text)

    def sent(transform: str) -> set[str]:
        cargo = packed("model", transform, None, "out")
        assert cargo.package is not None
        assert cargo.eos == "<end>"
        return {entry.path for entry in cargo.package.tree.entries}

    assert sent("installed.module:f") == {TOKENIZER}
    assert sent("cleaning:f") == {TOKENIZER, *files} - {"out/part-0000-0000.bin"}


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("file:///data/mes%20donn%C3%A9es", "/data/mes données"),
        ("file:///data/a%1B%5B2J", "file:///data/a%1B%5B2J"),
        ("s3://bucket/a%20b?region=x", "s3://bucket/a%20b?region=x"),
    ],
)
def test_a_directory_is_shown_as_it_is_typed(url: str, shown: str) -> None:
    assert place(url) == shown
