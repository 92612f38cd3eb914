"""How an archive of records is made: ``python -m tests.compat.records.archives``.

It has the records of two runs that share a state directory, and those of a run that has lost a rank.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tests.compat.kept import archives as kept
from tests.compat.versions import ROOT
from tests.launcher.launches import OURS, TIMEOUT_S

ARCHIVES = Path(__file__).parent
KILLED = """\
import os
print("step 1: loss 0.5")
if os.environ["RANK"] == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    os.kill(os.getpid(), 9)
"""


def archives() -> list[Path]:
    return sorted(ARCHIVES.glob("*.tar.xz"))


def store() -> Path:
    """Archive what the present commit writes, and return the archive."""
    commit = subprocess.check_output(["git", "rev-parse", "--short=8", "HEAD"], cwd=ROOT, text=True)
    with tempfile.TemporaryDirectory(prefix="records-") as scratch:
        shutil.copytree(kept.ARCHIVES / "scripts", folder := Path(scratch, "work"))
        (folder / "killed.py").write_text(KILLED)
        for line, variables in (
            ("--state-dir state with_steps.py", {"FAIL": str(kept.FAILING_UPDATE)}),
            ("--state-dir state with_steps.py", {}),
            ("--log-dir logs --nproc-per-node 2 killed.py", {}),
        ):
            own = {"DISTROML_SNAPSHOT_EVERY": "1", "XDG_STATE_HOME": scratch}
            command = [sys.executable, "-m", OURS, "--no-standby", *line.split()]
            subprocess.run(command, cwd=folder, env=os.environ | own | variables, timeout=TIMEOUT_S)
        with tarfile.open(target := ARCHIVES / f"{commit.strip()}.tar.xz", "w:xz") as tar:
            for path in sorted(folder.glob("*/*/distroml-*.json")):
                tar.add(path, path.relative_to(folder))
    return target


if __name__ == "__main__":
    print(store())
