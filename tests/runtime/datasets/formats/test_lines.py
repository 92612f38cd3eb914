"""JSON Lines, text and CSV as people have them: encodings, line ends and broken lines."""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import json
import math

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distroml.runtime.datasets.formats import lines
from tests.runtime.datasets.indexed import types_of
from tests.runtime.datasets.written import read, refusal

TEXTS = [f"Grüße {number} für 5 € aus Köln" for number in range(40)]
NAMES = ["a.jsonl", "a.txt", "a.csv"]


def lines_of(name: str, texts: list[str]) -> list[str]:
    if name.endswith(".jsonl"):
        return [json.dumps({"text": text}, ensure_ascii=False) for text in texts]
    return ["text", *texts] if name.endswith(".csv") else list(texts)


def saved(name: str, end: str = "\n") -> str:
    return "".join(line + end for line in lines_of(name, TEXTS))


@pytest.mark.parametrize("name", NAMES)
class TestEachFormatOfLines:
    @pytest.mark.parametrize(
        "encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
    )
    @pytest.mark.parametrize("mark", ["\ufeff", ""])
    def test_unicode_is_detected_with_and_without_a_mark(
        self, name: str, encoding: str, mark: str
    ) -> None:
        found = read({name: (mark + saved(name, "\r\n")).encode(encoding)}, chunk_bytes=256)
        assert found.column("text") == TEXTS
        assert found.index.extent.chunks > 3

    @pytest.mark.parametrize("end", ["\r\n", "\r", "\r\r\n", "\n\n", "\n \t\n"])
    def test_line_ends_and_empty_lines(self, name: str, end: str) -> None:
        found = read({name: end + saved(name, end)}, chunk_bytes=256)
        assert found.column("text") == TEXTS
        assert found.index.summary.skipped == 0

    @pytest.mark.parametrize("last", ["", "\x1a", "\n\x1a", "\n\0\0\0"])
    def test_a_last_line_without_an_end(self, name: str, last: str) -> None:
        assert read({name: saved(name)[:-1] + last}, chunk_bytes=256).column("text") == TEXTS

    def test_latin_1_is_detected_however_late_it_shows(self, name: str) -> None:
        texts = ["plain " * 20] * 1000 + ["café"]
        found = read({name: "\n".join(lines_of(name, texts)).encode("latin-1")}, chunk_bytes=4096)
        assert found.column("text") == texts
        assert f"{name} is not UTF-8, and is read as Latin-1" in found.warnings

    def test_each_file_has_its_own_encoding(self, name: str) -> None:
        files = {f"{one}/{name}": saved(name).encode(one) for one in ("cp1252", "utf-16", "utf-8")}
        assert read(files).column("text") == 3 * TEXTS

    @pytest.mark.parametrize(
        ("encoding", "text"),
        [
            ("latin-1", "Ã© as typed"),
            ("cp1251", "Привет мир"),
            ("shift_jis", "日本語の表"),
            ("utf-16", "日本語"),
        ],
    )
    def test_a_declared_encoding(self, name: str, encoding: str, text: str) -> None:
        data = (
            "\n".join(lines_of(name, [text] * 50)).encode(encoding).removeprefix(codecs.BOM_UTF16)
        )
        found = read({name: data}, encoding=encoding, chunk_bytes=256)
        assert found.column("text") == [text] * 50
        assert not found.warnings

    def test_another_script_is_not_taken_for_latin_1(self, name: str) -> None:
        data = "\n".join(lines_of(name, ["Привет всем"] * 5)).encode("cp1251")
        assert "give --encoding" in refusal({name: data})

    @pytest.mark.parametrize(
        ("others", "damage"), [("Köln", b"\xe9"), ("Bonn", b"\xff"), ("Bonn", b"\xc3")]
    )
    def test_one_damaged_byte_is_a_broken_line(self, name: str, others: str, damage: bytes) -> None:
        written = lines_of(name, [others, "caf@", others])
        data = "\n".join(written).encode().replace(b"@", damage)
        line = len(written) - 1
        assert refusal({name: data}).startswith(f"{name}, line {line}: it is not UTF-8 text")
        found = read({name: data}, on_error="skip")
        assert found.column("text") == [others, others]
        assert (found.left_out, found.index.summary.skipped) == ([(name, line)], 1)

    def test_utf_16_that_is_cut_within_a_character(self, name: str) -> None:
        found = read({name: saved(name).encode("utf-16")[:-5]}, on_error="skip", chunk_bytes=256)
        assert found.column("text") == TEXTS[:-1]
        assert found.index.summary.skipped == 1

    def test_the_longest_samples_are_known(self, name: str) -> None:
        texts = ["x" * (1 + number * 37 % 101) for number in range(101)]
        found = read({name: "\n".join(lines_of(name, texts))}, chunk_bytes=256)
        assert [len(texts[one]) for one in found.index.summary.longest[:3]] == [101, 100, 99]


@pytest.mark.parametrize("encoding", ["klingon", "utf-7", "cp037", "hex"])
def test_an_encoding_that_cannot_be_read_is_named(encoding: str) -> None:
    assert repr(encoding) in refusal({"a.txt": "a"}, encoding=encoding)


@pytest.mark.parametrize(
    "text",
    [
        "„weiß“ für 5 €",
        "¿Qué año?",
        "ação à São João",
        "It’s “fine” – really…",
        "það er góður",
        "5 m² ±2 °C",
    ],
)
def test_western_languages_are_detected(text: str) -> None:
    assert read({"a.txt": text.encode("cp1252")}).column("text") == [text]


def test_a_mark_counts_for_more_than_the_declaration() -> None:
    files = {"a.txt": "é".encode("utf-8-sig"), "b.txt": "é".encode("latin-1")}
    assert read(files, encoding="latin-1").column("text") == ["é", "é"]


def test_joined_files_have_marks_in_their_midst() -> None:
    assert read({"a.jsonl": '\ufeff{"a": 1}\n\ufeff{"a": 2}\n'}).column("a") == [1, 2]


def test_only_line_ends_part_text() -> None:
    assert read({"a.txt": "  a\u2028b\fc\x85d \n"}).samples == [{"text": "  a\u2028b\fc\x85d "}]


def test_a_line_may_be_longer_than_a_chunk_but_has_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    files = {"a.txt": f"a\n{'b' * 5000}\nc"}
    assert read(files, chunk_bytes=256).column("text") == ["a", "b" * 5000, "c"]
    monkeypatch.setattr(lines, "MAX_LINE_BYTES", 1024)
    assert "a.txt: line 2 has more than 1,024 bytes" in refusal(files, chunk_bytes=256)


# --- JSON -----------------------------------------------------------------------------------------------------


def test_what_python_writes_as_json_is_read() -> None:
    sample = {"low": -math.inf, "huge": 10**40, "half": "\ud83d", "nan": math.nan}
    (found,) = read({"a.jsonl": json.dumps(sample)}).samples
    assert math.isnan(found.pop("nan"))
    assert found == {"low": -math.inf, "huge": 10**40, "half": "\ud83d"}


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ('{"a": 2', "it is not JSON"),
        ('{"a": 2}{"a": 3}', "Extra data at column 9"),
        ("[1, 2]", "of the type list"),
        ("a,b", "--format"),
        ('{"a": ' + "[" * 500_000 + "]" * 500_000 + "}", "nested too deeply"),
    ],
    ids=range(5),
)
def test_a_broken_line_is_named(line: str, reason: str) -> None:
    files = {"in/a.jsonl": f'{{"a": 1}}\n\n{line}\n{{"a": 4}}\n'}
    told = refusal(files)
    assert told.startswith("in/a.jsonl, line 3: ")
    assert reason in told
    assert "--on-error skip" in told
    assert read(files, on_error="skip").column("a") == [1, 4]


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "latin-1"])
def test_one_array_of_objects_is_read(indent: int | None, encoding: str) -> None:
    samples = [{"text": "café", "score": score} for score in (1, 2.5, math.inf)]
    data = json.dumps(samples, indent=indent, ensure_ascii=False).encode(encoding)
    assert read({"a.json": data, "b.jsonl": gzip.compress(data)}).samples == 2 * samples


def test_an_array_with_other_elements_or_without_its_end() -> None:
    files = {"a.json": '[{"a": 1},\n 5,\n {"a": 3}]'}
    assert refusal(files).startswith("a.json, element 2: ")
    assert read(files, on_error="skip").column("a") == [1, 3]
    assert "line 2" in refusal({"a.json": '[{"a": 1},\n {"a": 3'})


def test_indented_objects_are_named_as_such() -> None:
    told = refusal({"a.jsonl": json.dumps({"data": [{"a": 1}]}, indent=2)})
    assert "spread over several lines" in told
    assert "jq -c" in told


def test_samples_within_one_object_are_pointed_out() -> None:
    assert "a.json is one sample" in read({"a.json": '{"data": [{"a": 1}, {"a": 2}]}'}).warnings


def test_fields_are_those_of_all_samples() -> None:
    files = {
        "a.jsonl": '{"a": 1, "b": null}\n{"a": 2, "c": 1}',
        "b.jsonl": '{"a": 0.5, "b": [], "c": ""}',
    }
    assert types_of(read(files).index) == {"a": "float64", "b": "list", "c": "mixed"}


def test_files_without_a_common_field_are_both_named() -> None:
    told = refusal({"a.jsonl": '{"text": "a"}', "about.json": '{"rows": 1}'})
    assert "about.json has no field in common with a.jsonl" in told


# --- at any border of chunks ----------------------------------------------------------------------------------

_LETTERS = "ab ,;\"'\\{}ü€\u0a0d\u0d0a😀"
"""In UTF-16, two of them consist of the bytes of line ends."""
_BROKEN = {
    "a.jsonl": ['{"text": "cut', "12", "\ud800"],
    "a.txt": ["a\0b", "ü\ud800"],
    "a.csv": ["1", "1,2,3", '1,"a"b', "1,\ud800", "id,text"],
}


def _line(name: str, number: int, text: str) -> str:
    if name != "a.csv":
        return lines_of(name, [text])[0]
    written = io.StringIO()
    csv.writer(written).writerow([number, text])
    return written.getvalue().removesuffix("\r\n")


@pytest.mark.integration
@settings(max_examples=250, deadline=None, derandomize=True)
@given(
    st.data(),
    st.sampled_from(NAMES),
    st.sampled_from(["utf-8", "utf-16-le", "utf-16-be", "utf-32-le"]),
    st.integers(256, 400),
    st.booleans(),
)
def test_the_samples_are_the_sound_lines_wherever_chunks_end(
    data: st.DataObject, name: str, encoding: str, chunk_bytes: int, is_packed: bool
) -> None:
    inner = _LETTERS + ("\r\n" if name != "a.txt" else "")
    texts = st.text(inner, max_size=90).map(lambda text: f"x{text}")
    kinds = st.tuples(texts, st.sampled_from([None, None, None, "", " ", *_BROKEN[name]]))
    ends = st.sampled_from(["\n", "\r\n", "\r"])
    written, expected, broken = "id,text\n" if name == "a.csv" else "", [], []
    for number, (text, other) in enumerate(
        [("first", None), *data.draw(st.lists(kinds, min_size=8, max_size=25))]
    ):
        if other is None:
            expected.append(text)
        elif other.strip():
            broken.append((name, len(written.encode(errors="replace").splitlines()) + 1))
        line = _line(name, number, text) if other is None else other
        end = data.draw(ends)
        # An empty line with an LF after a CR would be one CRLF.
        written += line + ("\r" if written.endswith("\r") and not line else end)
    stored = ("\ufeff" + written).encode(encoding, "surrogatepass")
    options = {"header_line": 1, "delimiter": ","} if name == "a.csv" else {}
    found = read(
        {name: gzip.compress(stored) if is_packed else stored},
        on_error="skip",
        chunk_bytes=chunk_bytes,
        **options,
    )
    assert found.column("text") == expected
    assert found.left_out == broken
