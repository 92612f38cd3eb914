"""Runs small scripts with the hooks of a rank, in the layout of a run's directory."""

import json
import os
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

from distroml.model.layout import obstacles
from distroml.runtime.script.inside.injected import line

FILES = {"out/checkpoint-4/model.pt": "4", "out/checkpoint-8/model.pt": "8", "log.txt": "1\n2\n"}
PRELUDE = """\
import glob, os, pathlib, shutil, subprocess, sys, tempfile, threading
from pathlib import Path
rank = sys.modules["_distroml_inside.rank"].current
sandbox = rank.sandbox
def enter(): sandbox.enter(may_use_device=False)
def discard(): sandbox.enter(may_use_device=True, is_training=True)
"""


@dataclass
class Outcome:
    code: int
    output: str
    errors: str
    refusals: list[str]


class Run:
    """A run's directory with a few outputs."""

    def __init__(self, top: Path) -> None:
        self.top, self.folder, self.program = top, top / "files", top / "programs/1"
        for folder in (self.program, top / "keeping/boundaries", top / "tmp", top / "code"):
            folder.mkdir(parents=True)
        for path, text in FILES.items():
            (self.folder / path).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / path).write_text(text)
        (self.folder / "latest").symlink_to("out/checkpoint-8")

    def execute(self, *parts: str, is_held: bool = False, **variables: str) -> Outcome:
        """Run a script. With ``is_held``, its output goes to the files of a rehearsal."""
        script, pipe = self.top / "code/script.py", self.program / line.PIPE
        script.write_text(PRELUDE + "\n".join(map(textwrap.dedent, parts)))
        pipe.unlink(missing_ok=True)
        os.mkfifo(pipe)
        variables |= {
            "PYTHONPATH": str(Path(line.__file__).with_name("startup")),
            "TMPDIR": str(self.top / "tmp"),
            line.DIRECTORY: str(self.program),
        }
        streams = self.program if is_held else self.top
        output, errors = streams / line.HELD_OUTPUT, streams / line.HELD_ERRORS
        with (
            open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as messages,
            output.open("ab") as stdout,
            errors.open("ab") as stderr,
        ):
            command = [sys.executable, script]
            process = subprocess.run(
                command,
                cwd=self.folder,
                env=os.environ | variables,
                stdout=stdout,
                stderr=stderr,
                timeout=280,  # torch.compile with an empty cache takes minutes on a busy machine
            )
            told = map(json.loads, (messages.read() or b"").splitlines())
        refusals = [str(obstacles.named(*fields[0])) for kind, *fields in told if kind == "Refuses"]
        return Outcome(process.returncode, output.read_text(), errors.read_text(), refusals)

    def succeed(self, *parts: str, is_held: bool = False, **variables: str) -> str:
        """Run a script that must end well, and return its output."""
        outcome = self.execute(*parts, is_held=is_held, **variables)
        assert (outcome.code, outcome.refusals) == (0, []), outcome
        return outcome.output

    def texts(self) -> dict[str, str]:
        files = (path for path in self.folder.rglob("*") if path.is_file())
        return {str(path.relative_to(self.folder)): path.read_text() for path in files}

    def state(self) -> dict[Path, object]:
        """Return what any change of a file or folder would change."""
        paths = [self.folder, *self.folder.rglob("*")]
        return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in paths}
