"""Text that others wrote reaches a terminal whole, and steers nothing."""

from __future__ import annotations

import json
import sys

import pytest
from rich.console import Console

from distroml.cli import context
from distroml.cli.terminal import json_text, log_line
from distroml.common.text.printable import printable


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain, Grüße, 50\u00a0%, 日本語, 👩\u200d💻, می\u200cخواهم\ttab", None),
        ("a\x1b[2Jb", "a\ufffd[2Jb"),
        ("a\x9b2Jb\x07\x7f", "a\ufffd2Jb\ufffd\ufffd"),
        ("gpj.\u202eexe\u2066", "gpj.\ufffdexe\ufffd"),
        ("ValueError: one\r\n  two\n", "ValueError: one two"),
        ("lone \udc9b", "lone \ufffd"),
        ("[bold]x[/bold] :smile:", None),
    ],
)
def test_names_and_reasons(text: str, shown: str | None) -> None:
    assert printable(text) == (text if shown is None else shown)


@pytest.mark.parametrize(
    ("line", "colours", "plain"),
    [
        ("\x1b[1;31mERROR\x1b[0m x", "\x1b[1;31mERROR\x1b[0m x\x1b[0m", "ERROR x"),
        ("a\x1b[2J\x1b[10;1Hb\x1b[?25lc\x1b[Ad\x1bce", "abcde", None),
        ("\x1b]0;title\x07a\x1b]52;c;ZWNobyBo\x1b\\b", "ab", None),
        ("\x1b]8;;http://x\x1b\\link\x1b]8;;\x1b\\", "link", None),
        ("\x1bPq#0\x1b\\a\x1b(0b\x9b2Jc\x9d0;t\x9cd", "abcd", None),
        ("an end that never comes \x1b]0;kept", "an end that never comes \ufffd]0;kept", None),
        ("10%\r50%\r100%\r", "100%", None),
        ("\u202eabc\x08", "\ufffdabc\ufffd", None),
    ],
)
def test_lines_of_workers_keep_their_colours_at_most(
    line: str, colours: str, plain: str | None
) -> None:
    assert log_line(line, colours=True) == colours
    assert log_line(line, colours=False) == (colours if plain is None else plain)


@pytest.mark.parametrize("encoding", ["utf-8", "iso-8859-1", "ascii"])
def test_json_says_the_same_on_every_terminal(
    monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    class Output:
        pass

    Output.encoding = encoding  # type: ignore[attr-defined]
    monkeypatch.setattr(sys, "stdout", Output())
    document = {"reason": "ü→👩 \x1b[2J\x9b\u202e", "more": "\n"}
    text = json_text(json.dumps(document, ensure_ascii=False, indent=1))
    assert json.loads(text.encode(encoding)) == document
    assert not {"\x1b", "\x9b", "\u202e"} & set(text)
    assert "\n" in text


JOB = ("job-0598a4111a922264", "2026-12-21 10:09:19", 5651)
PLACE = "job-b41221d6ae9d583a/run-5ee810c3b32f7cfc/checkpoints/ckpt_step_00003535"


@pytest.mark.parametrize("width", [40, 80, 100, 150])
@pytest.mark.parametrize("reason", [f"no {PLACE} there", "魚.csv is missing " * 9, "short"])
def test_a_table_loses_nothing_in_a_narrow_terminal(
    width: int, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(context, "console", lambda: Console(width=width, force_terminal=True))
    context.print_table(
        ("ID", "CREATED", "STEP", "REASON"), [(*JOB, reason)], empty="", right=("STEP",)
    )
    shown = capsys.readouterr().out
    assert all(str(cell) in shown for cell in JOB)
    assert reason.replace(" ", "") in "".join(shown.split())
    assert all(line == line.rstrip() for line in shown.splitlines())
