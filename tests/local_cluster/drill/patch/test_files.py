"""A patch fits files as people save them, and changes nothing else in them."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from distroml.client.code.package import pack
from distroml.local_cluster.drill.patch import files, proof
from distroml.local_cluster.drill.patch.proposal import Change
from distroml.local_cluster.drill.patch.sources import NoPatch
from tests.local_cluster.drill.patch.observing import proposal_for

SCRIPT = "{import}for größe in {open}[*long, 'é']{close}:\n\topt.step()\n"
SAVED = {
    "windows": (SCRIPT.replace("\n", "\r\n"), "utf-8-sig", "\r\n"),
    "old mac": (SCRIPT.replace("\n", "\r"), "utf-8", "\r"),
    "latin-1": (f"#!/bin/python\n# coding: latin-1\n{SCRIPT}", "latin-1", "\n"),
    "no last newline": (SCRIPT.rstrip(), "utf-8", "\n"),
    "false line ends": (f"'''a\u2028b\x1c'''\r\n\f\n{SCRIPT}", "utf-8", "\n"),
    "semicolon": (f"'''Doc.'''; a = 1\n{SCRIPT}", "utf-8", "\n"),
    "decorated": (
        "'''Doc.'''\nfrom __future__ import (\n annotations)\n\n{import}# On f.\n@id\ndef f(): ...\n"
        + SCRIPT.removeprefix("{import}"),
        "utf-8",
        "\n",
    ),
}


@pytest.mark.parametrize(("text", "encoding", "ending"), SAVED.values(), ids=SAVED)
def test_all_ways_to_apply_give_the_same_bytes(
    tmp_path: Path, text: str, encoding: str, ending: str
) -> None:
    old = text.format_map(dict.fromkeys(("import", "open", "close"), "")).encode(encoding)
    marks = {"import": f"import distroml{ending}", "open": "distroml.batches(", "close": ")"}
    proposal, folder = proposal_for(tmp_path, {"my träin.py": old}), tmp_path / "code"
    file = folder / "my träin.py"
    output = b"before\n" + proof.diff_of(proposal) + b"\nPatch  after\n"
    results = []
    for command in (["git", "apply"], ["patch", "-p1"]):
        if shutil.which(command[0]):
            subprocess.run(command, input=output, cwd=folder, check=True, timeout=60)
            results.append(file.read_bytes())
            file.write_bytes(old)
    assert files.apply(folder, proposal.changes) == ""
    assert {*results, file.read_bytes()} == {text.format_map(marks).encode(encoding)}


def test_a_file_keeps_its_mode_and_its_link(tmp_path: Path) -> None:
    (tmp_path / "real.py").write_bytes(b"old")
    (tmp_path / "real.py").chmod(0o775)
    (tmp_path / "link.py").symlink_to("real.py")
    assert files.apply(tmp_path, {"link.py": Change(b"old", b"new")}) == ""
    assert (tmp_path / "real.py").read_bytes() == b"new"
    assert (tmp_path / "real.py").stat().st_mode & 0o777 == 0o775
    assert (tmp_path / "link.py").is_symlink()


@pytest.mark.parametrize(("now", "words"), [(b"old\n", "has changed"), (None, "cannot be written")])
def test_no_file_is_written_if_one_has_changed(
    tmp_path: Path, now: bytes | None, words: str
) -> None:
    before = {"a.py": b"old"} | ({"b.py": now} if now else {})
    for name, data in before.items():
        (tmp_path / name).write_bytes(data)
    reason = files.apply(tmp_path, dict.fromkeys(("a.py", "b.py"), Change(b"old", b"new")))
    assert reason.startswith(f"b.py {words}")
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_a_file_that_was_edited_during_the_run_gets_no_patch(tmp_path: Path) -> None:
    proposal_for(tmp_path, "for x in long: opt.step()")
    package = pack(tmp_path / "code", with_git=False)
    (tmp_path / "code/train.py").write_text("for y in long: opt.step()")
    with pytest.raises(NoPatch, match="has changed"):
        files.observed(tmp_path / "stacks.jsonl", package)
