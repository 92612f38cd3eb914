"""Runs tests on a marked copy of the checkout, and lists the lines for GPUs that have not run.

The arguments go to pytest; without any, only the list is printed. Runs add up, for each file until it changes.
"""

from __future__ import annotations

import ast
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.gpu_lines.statements import gpu_statements, marked

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/gpu-lines"


def gpu_lines() -> dict[str, set[int]]:
    """Return the first lines of the statements that need a GPU, by file."""
    found = {}
    for path in sorted((ROOT / "distroml").rglob("*.py")):
        name = path.relative_to(ROOT).as_posix()
        if statements := gpu_statements(ast.parse(path.read_text()), name):
            found[name] = {statement.lineno for _, statement in statements}
    return found


def hits_of(name: str) -> Path:
    """Return the file with one byte for each line of a module as it is now."""
    source = (ROOT / name).read_bytes()
    path = FOLDER / "hits" / hashlib.sha256(source).hexdigest()[:16]
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(source.count(b"\n") + 2))
    return path


def run_tests(names: list[str], arguments: list[str]) -> int:
    copy = FOLDER / "checkout"
    shutil.rmtree(copy, ignore_errors=True)
    shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "build", "node_modules"))
    (copy / "dashboard/node_modules").symlink_to(ROOT / "dashboard/node_modules")
    for name in names:
        (copy / name).write_text(marked((ROOT / name).read_text(), name, hits_of(name)))
    # Scripts import the package from another directory, and would find the installed checkout.
    environ = os.environ | {"PYTHONPATH": str(copy)}
    return subprocess.call([sys.executable, "-m", "pytest", *arguments], cwd=copy, env=environ)


def main() -> int:
    lines = gpu_lines()
    code = run_tests(list(lines), sys.argv[1:]) if sys.argv[1:] else 0
    missed = 0
    for name, numbers in lines.items():
        hits, text = hits_of(name).read_bytes(), (ROOT / name).read_text().splitlines()
        for number in sorted(number for number in numbers if not hits[number]):
            print(f"{name}:{number}: {text[number - 1].strip()}")
            missed += 1
    print(f"{missed} of {sum(map(len, lines.values()))} lines for GPUs have not run.")
    return code


if __name__ == "__main__":
    sys.exit(main())
