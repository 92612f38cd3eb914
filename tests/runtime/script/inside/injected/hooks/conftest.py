import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent

import pytest

from distroml.runtime.script.inside.injected import line
from tests.launcher.conftest import launch as launch


@pytest.fixture
def python(tmp_path):
    """Run a script in an empty folder, with a rank's hooks unless ``hooked`` is false."""

    def run(source, *, hooked=True):
        place = tmp_path / str(hooked)
        for name in ("programs/1", "keeping/journals", "folder"):
            (place / name).mkdir(parents=True, exist_ok=True)
        settings = f'{{"folder": "{place}/folder", "originals": "{place}/originals"}}'
        (place / "keeping/external").write_text(settings)
        (script := tmp_path / "script.py").write_text(dedent(source))
        hooks = {
            "PYTHONPATH": str(Path(line.__file__).with_name("startup")),
            line.DIRECTORY: str(place / "programs/1"),
        }
        done = subprocess.run(
            [sys.executable, script],
            cwd=place / "folder",
            env=os.environ | (hooks if hooked else {}),
            capture_output=True,
            text=True,
            timeout=100,
            check=False,
        )
        done.files = {path.name: path.read_bytes() for path in (place / "folder").glob("*.txt")}
        return done

    return run
