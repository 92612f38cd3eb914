"""Why an environment cannot be made, as a sentence that says what to do. Pure.

pip and uv report the cause in their output only. Both continue after some causes: an index that cannot be reached ends in "no
matching distribution", as a misspelt name does. So the order in which causes are looked for matters.
"""

from __future__ import annotations

import platform
import re
from typing import Final

from distroml.errors import DistroMLError, InvalidSpec, Unavailable

MAX_QUOTED_CHARS = 160

_UNREACHABLE: Final = re.compile(
    r"Retrying \(Retry\(total=0|Max retries exceeded|Read timed out|error sending request|Request failed after"
    r"|Could not resolve host|HTTP status server error|5\d\d Server Error|too many 5\d\d error"
)
_REFUSED: Final = re.compile(r"40[13] (Unauthorized|Forbidden|Client Error|Error)")
_HASH: Final = re.compile(r"DO NOT MATCH THE HASHES|Hash mismatch")
_PYTHON: Final = re.compile(
    r"Package '(\S+)' requires a different Python|(\S+) (?:depends on|requires) Python ?[<>=~!]"
    r"|(\S+) ha(?:s|ve) no wheels with a matching Python"
)
_OTHER_PYTHONS: Final = "require a different python version"
_MISSING: Final = re.compile(
    r"No matching distribution found for (\S+)|(\S+) was not found in the|there (?:is no version|are no versions) of (\S+)"
    r"|only .{1,200}? (?:is|are) available and (?:you require|\S+ depends on) (\S+?),? "
)
_CONFLICT: Final = re.compile(r"ResolutionImpossible|No solution found")
_CAUSE: Final = re.compile(r"caused by: (.*?) To fix|Because (.*), we can conclude")
_BUILD: Final = re.compile(r"Failed to build|Failed building|subprocess-exited-with-error")
_ERROR: Final = re.compile(r"^\s*(?:ERROR:|error:|×) (.*)", re.MULTILINE)


class Unmet(Exception):
    """An environment's files ask for what cannot be had. Its message follows the file's name, and
    says what to do."""

    def named(self, file: str, node: str) -> DistroMLError:
        """The error of the job."""
        return InvalidSpec(f"environment: {file} on node '{node}' {self}.", field="environment")


class TransientError(Unmet):
    """Like ``Unmet``, but a retry may succeed."""

    def named(self, file: str, node: str) -> DistroMLError:
        return Unavailable(super().named(file, node).detail, field="environment")


def other_python(wanted: str) -> Unmet:
    """The error for a requirement that does not support the node's Python."""
    return Unmet(
        f"needs another Python version ({wanted}) than the node's {platform.python_version()}. Choose versions for that "
        "one, or name another interpreter in script"
    )


def other_torch(present: str) -> Unmet:
    """Something asks for a torch that is not the node's."""
    return Unmet(
        f"needs another torch than the node's {present}, which is never replaced. Allow that version, or install the "
        "other one on the nodes"
    )


def diagnose(output: str, exit_code: int, torch: str) -> Unmet:
    """Work out why an installer failed.

    Args:
        torch: the node's version, to which the installer was pinned.
    """
    text = " ".join(output.split())  # uv wraps its lines
    if exit_code < 0:
        return TransientError(f"was not installed: signal {-exit_code} killed the installer")
    if "No space left on device" in text:
        return TransientError("was not installed: no space left on the disk. Free disk space there")
    if _REFUSED.search(text):
        return Unmet("was refused by a package index. Give it credentials, as a secret of the job")
    if _UNREACHABLE.search(text):
        return TransientError(
            "needs a package index that cannot be reached. Check its URL and the network"
        )
    if _HASH.search(text):
        return Unmet("has a hash that a package does not match. Lock it again if that is expected")
    if unresolved := _unresolved(text, torch):
        return unresolved
    if _BUILD.search(text):
        return Unmet(
            "has a package that cannot be built; the job's log says why. Choose a version that has a wheel"
        )
    last = (_ERROR.findall(output) or [f"exit code {exit_code}"])[-1]
    return Unmet(f"cannot be installed: {last[:MAX_QUOTED_CHARS]}; the job's log has more")


def _unresolved(text: str, torch: str) -> Unmet | None:
    """Why no versions were found."""
    if package := _found(_PYTHON, text):
        return other_python(f"for {package}")
    missing = _found(_MISSING, text)
    held = re.search(rf" torch([<>=!~]\S*,)?=={re.escape(torch)}", _found(_CAUSE, text))
    if (held and not missing) or re.match(r"torch(?![\w.-])", missing):
        return other_torch(torch)
    if missing and _OTHER_PYTHONS in text and _is_ignored(missing, text):
        return other_python(f"for {missing}")
    if missing:
        return Unmet(
            f"needs {missing}, and there is no such package or version. Check its spelling, and the index that has it"
        )
    if _CONFLICT.search(text):
        cause = _found(_CAUSE, text)[:MAX_QUOTED_CHARS]
        return Unmet(f"has requirements in conflict. Loosen one of them: {cause}")
    return None


def _is_ignored(requirement: str, text: str) -> bool:
    """Whether pip skipped the requirement because of its Python version; pip lists skipped versions
    with any failure."""
    version = re.search(r"[=>~]=([\w.]+)", requirement)
    if version is None:
        return "(from versions: none)" in text
    return bool(re.search(rf" {re.escape(version[1])}[\w.]* Requires-Python", text))


def _found(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return next(filter(None, match.groups()), "") if match else ""
