"""One specification, however it is written and saved, reads the same; what does not is refused by name."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from distroml.cli.specfile import read_spec
from distroml.common.text.decoding import Unreadable, decode
from distroml.common.text.documents import parse
from distroml.errors import InvalidSpec

SAVED: dict[str, Callable[[str], bytes]] = {
    "plain": str.encode,
    "byte-order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-16, big end first": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-le"),
    "UTF-32": lambda text: text.encode("utf-32"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "CRLF in UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "without a last newline": lambda text: text.rstrip("\n").encode(),
    "Ctrl-Z": lambda text: text.encode() + b"\x1a",
    "zeros to the end of a block": lambda text: text.encode() + b"\0" * 100,
}
FIELDS: dict[str, tuple[Any, ...]] = {
    "name": ("a", "no", "2026", "1e3", "010", "2026-01-31", "true", "0x1f", "1.10"),
    "seed": (0, 7, 1000, 2**62),
    "steps": (1, 1000),
    "resources.workers": (1, 4),
    "hyperparameters.lr": (1e-3, 0.5, 1.0, 1e-12),
    "hyperparameters.drop_last": (True, False),
    "checkpointing.enabled": (True, False),
    "checkpointing.best_metric": ("off", "accuracy", "größte", "a: b", "精度"),
    "entrypoint": ("mine.train:Adapter",),
}


def drawn(random: random.Random) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for path in random.sample(sorted(FIELDS), random.randint(1, len(FIELDS))):
        parent, _, name = path.rpartition(".")
        place = document.setdefault(parent, {}) if parent else document
        place[name] = random.choice(FIELDS[path])
    return document


def toml(document: dict[str, Any]) -> str:
    plain = [(name, value) for name, value in document.items() if not isinstance(value, dict)]
    parts = [(name, value) for name, value in document.items() if isinstance(value, dict)]
    lines = [f"{name} = {json.dumps(value, ensure_ascii=False)}" for name, value in plain]
    return "\n".join([*lines, *(f"[{name}]\n{toml(part)}" for name, part in parts)]) + "\n"


def careless_yaml(document: dict[str, Any], random: random.Random, indent: str = "") -> str:
    """As people type it: without quotes, and with YAML's other words and numbers."""
    lines = []
    for name, value in document.items():
        if isinstance(value, dict):
            lines.append(f"{indent}{name}:\n{careless_yaml(value, random, indent + '  ')}")
            continue
        ways = [yaml.safe_dump(value, allow_unicode=True).split("\n")[0]]
        if isinstance(value, bool):
            ways = ["yes", "On", "TRUE", "true"] if value else ["no", "OFF", "False", "n"]
        elif value == 1000:
            ways = ["1e3", "1_000", "1000.0", "0x3e8"]
        elif isinstance(value, str) and ":" not in value:
            ways = [value, f"'{value}'", f'"{value}"']
        lines.append(f"{indent}{name}: {random.choice(ways)}  # checked\n")
    return "".join(lines)


@pytest.mark.parametrize("saved", SAVED)
def test_any_specification_reads_the_same_in_each_format(saved: str, tmp_path: Path) -> None:
    chance = random.Random(saved)
    for _ in range(8):
        document = drawn(chance)
        texts = {
            "s.json": json.dumps(document, indent=chance.choice([None, 2]), ensure_ascii=False),
            "s.toml": toml(document),
            "s.yaml": yaml.safe_dump(document, allow_unicode=True),
            "t.yaml": careless_yaml(document, chance),
        }
        for name, text in texts.items():
            file = tmp_path / name
            file.write_bytes(SAVED[saved](text))
            read = read_spec(str(file))
            assert read == document, text
            assert json.dumps(read, sort_keys=True) == json.dumps(document, sort_keys=True), text


TWICE = [
    ("json", '{"a": {"b": 1},\n "c": [{"x": 1}, {"x": 1}],\n "a": {}}', "a", 3),
    ("json", '{"a": {"b": "{,\\"b\\":",\n\n "b": 2}}', "a.b", 3),
    ("yaml", "a:\n  b: 1\nc: 2\na: 3\n", "a", 4),
    ("yaml", "a:\n  b: 1\n  'b': 2\n", "a.b", 3),
    ("toml", "a = 1\n\na = 2\n", "a", 3),
    ("toml", "[a]\nb = 1\n# again\nb = '''\nx\n'''\n[c]\n", "a.b", 4),
    ("toml", "[a]\nb = 1\n[c]\n[a]\nd = 1\n", "a", 4),
    ("toml", "a = {b = 1, b = 2}", "a.b", 1),
]


@pytest.mark.parametrize(("form", "text", "field", "line"), TWICE)
def test_a_field_given_twice_is_refused_by_one_sentence(
    form: str, text: str, field: str, line: int
) -> None:
    with pytest.raises(Unreadable) as caught:
        parse(text, form)
    assert str(caught.value) == f"line {line}: the field '{field}' is given twice; keep one"
    assert (caught.value.field, caught.value.line) == (field, line)


def test_in_a_long_text_it_is_named_without_its_line() -> None:
    many = ",".join(f'"a{number}":0' for number in range(50_000))
    with pytest.raises(Unreadable, match=r"^the field 'a49999' is given twice"):
        parse(f'{{{many},"a49999":1}}', "json")


def test_what_yaml_merges_is_not_given_twice() -> None:
    text = "a: &a {x: 1, y: 2}\nb:\n  <<: *a\n  x: 3\n"
    assert parse(text, "yaml") == {"a": {"x": 1, "y": 2}, "b": {"x": 3, "y": 2}}


def test_nothing_is_refused_alike_in_each_format() -> None:
    texts = [("json", ""), ("json", " \n"), ("yaml", "# a\n---\n"), ("yaml", ""), ("toml", "# a")]
    said = set()
    for form, text in texts:
        with pytest.raises(Unreadable) as caught:
            parse(text, form)
        said.add(str(caught.value))
    assert len(said) == 1
    assert "it is empty" in said.pop()


@pytest.mark.parametrize(
    ("name", "text", "field", "says"),
    [
        ("s.yaml", "seed: 010", "seed", "line 1: seed: '010' begins with a zero; write 10, or 0o10 if"),
        ("s.yaml", "seed: 09", "seed", "write 9."),
        ("s.yaml", "seed: 1:30", "seed", "'1:30' was given"),
        ("s.yaml", "name:\u00a0x\nseed: 1", None, "a no-break space (U+00A0) where a space belongs (line 1)"),
        ("s.yaml", "name: “x”", "name", "a typographic quote (“, U+201C) where a plain quote belongs"),
        ("s.toml", "name = “x”", None, "a typographic quote"),
        ("s.json", '{"precision": "fp\u00a032"}', "precision", "a no-break space"),
        ("s.json", "```json\n{}\n```", None, "Markdown"),
        ("s.json", "// mine\n{}", None, "no comments"),
        ("s.json", '{"seed": 1,\n "name": "x",\n}', None, "no comma follows the last value"),
        ("s.json", '{"checkpointing": {"enabled": True}}', None, "lower case"),
        ("s.toml", "checkpointing.enabled = True", None, "lower case"),
        ("s.toml", "hyperparameters.lr = 0,5", None, "a decimal point, not a comma"),
        ("s.toml", "name = digits", None, "text is in quotes"),
        ("s.yaml", "name: x\nseed:1\nsteps: 3", None, "a space follows the colon"),
        ("s.yaml", "resources:\n\tworkers: 1", None, "not with tabs"),
        ("s.yaml", "seed:", "seed", "leave it out"),
        ("s.toml", "early_stopping.min_delta = inf", "early_stopping.min_delta", "finite"),
        ("s.json", '{"early_stopping": {"min_delta": 1e999}}', "early_stopping.min_delta", "finite"),
    ],
)  # fmt: skip
def test_what_is_not_clear_is_named(
    tmp_path: Path, name: str, text: str, field: str | None, says: str
) -> None:
    file = tmp_path / name
    file.write_text(text)
    with pytest.raises(InvalidSpec) as caught:
        read_spec(str(file))
    assert says in caught.value.detail
    assert caught.value.field == field


def test_bytes_of_no_known_encoding_are_named_with_their_line() -> None:
    with pytest.raises(Unreadable, match=r"line 2: not UTF-8 text \(byte 0xEB\)"):
        decode(b"a: 1\nb: \xeb")
    with pytest.raises(Unreadable, match="UTF-16"):
        decode(b"\xff\xfea")
