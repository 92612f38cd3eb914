"""Asks git which files have changed since a commit, and how recently."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.ci.relevance import Changes


def changes_since(root: Path, commit: str) -> Changes | None:
    """Compare the working tree with a commit. Return None if this clone does not have the commit."""
    try:
        changed = _git(root, "diff", "--name-only", "--no-renames", commit, "--")
    except (OSError, subprocess.CalledProcessError):
        return None
    uncommitted = _git(root, "diff", "--name-only", "--no-renames", "HEAD", "--")
    untracked = _git(root, "ls-files", "--others", "--exclude-standard")
    log = _git(root, "log", "--name-only", "--no-renames", "--format=tformat:/", f"{commit}..HEAD")
    ages = dict.fromkeys([*uncommitted, *untracked], 0)
    age = 0
    for line in log:
        if line == "/":  # a commit begins; no path looks like this
            age += 1
        else:
            ages.setdefault(line, age)
    return {path: ages.get(path, age) for path in (*changed, *untracked)}


def _git(root: Path, *arguments: str) -> list[str]:
    command = ["git", "-c", "core.quotePath=false", *arguments]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=True)
    return [line for line in done.stdout.splitlines() if line]
