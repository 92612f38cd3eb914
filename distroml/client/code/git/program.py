"""Read-only invocation of the user's git executable."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Final

TIMEOUT_S: Final = 60.0
_REPOSITORY_VARIABLES: Final = frozenset({"GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"})
"""Environment variables to drop. Git sets them in hooks, where they make any directory the repository root."""
_ONLY_READING: Final = {
    "GIT_OPTIONAL_LOCKS": "0",
    "GIT_NO_LAZY_FETCH": "1",
    "GIT_ALLOW_PROTOCOL": "",  # an older git would still fetch what a partial clone lacks
    "GIT_NO_REPLACE_OBJECTS": "1",  # objects are copied, and must match their ids
}


class GitFailed(Exception):
    """A git command failed. The message gives the reason."""


class GitTooSlow(GitFailed):
    """A git command was killed after ``TIMEOUT_S``."""


def run(directory: Path, *words: str, given: bytes = b"", may_find_nothing: bool = False) -> bytes:
    """Run a git command in ``directory`` and return its standard output.

    Args:
        given: the command's standard input.
        may_find_nothing: also accept exit status 1.
    """
    environ = {
        name: value for name, value in os.environ.items() if name not in _REPOSITORY_VARIABLES
    }
    try:
        result = subprocess.run(
            ["git", *words],
            cwd=directory,
            env=environ | _ONLY_READING,
            input=given,
            capture_output=True,
            timeout=TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise GitFailed(f"git cannot be run ({error.strerror})") from None
    except subprocess.TimeoutExpired:
        raise GitTooSlow(f"'git {words[0]}' took more than {TIMEOUT_S:g} s") from None
    if result.returncode not in (0, int(may_find_nothing)):
        message = result.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise GitFailed(f"'git {words[0]}' failed in {directory} ({message or result.returncode})")
    return result.stdout
