"""Diagnoses failed environment builds from installer output, and advises the user what to do.

pip and uv report causes only in their output, and continue after some of them: an unreachable index ends in "no
matching distribution", just like a misspelled name. The order in which patterns are tried therefore matters.
"""

from __future__ import annotations

import re
from textwrap import shorten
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
_ERROR: Final = re.compile(
    r"^\s*(?:ERROR:|error:|×|critical libmamba|Conda\w*Error:|Invalid\w+Spec:) (.*)", re.MULTILINE
)

_DECORATION: Final = re.compile(r"[│├└]|\x1b\[[\d;]*m| =?\*(?=[ ,])")
"""Matches the tree lines, color codes and version wildcards in a conda solver's output."""
_NO_CHANNEL: Final = re.compile(
    r"UnavailableInvalidChannel|(?:HTTP|status:|response:) 40[134]|Could not read a file://"
)
_CHANNEL_DOWN: Final = re.compile(
    r"CondaHTTPError|Download error \((?!37)|(?:status|response): 5\d\d"
)
"""Matches an unreachable channel. curl's error 37 is excluded, because it means a missing local file."""
_CONDA_MISSING: Final = re.compile(
    r"─ ([^─]+?)(?<!which) does not exist|not available from current channels: - (\S+)"
)
_CONDA_CONFLICT: Final = re.compile(
    r"packages? (?:are incompatible|could not be installed) ─ (.*)|UnsatisfiableError: (.*)"
)


class UnmetRequirement(Exception):
    """An environment's requirements cannot be satisfied.

    The message continues a sentence whose subject is the environment file, and says what to do.
    """

    def named(self, value: str, node: str, field: str = "environment") -> DistroMLError:
        """Convert this to the job's error, naming the spec ``field``, its ``value`` and the node."""
        return InvalidSpec(f"{field}: {value} on node '{node}' {self}.", field=field)


class TransientError(UnmetRequirement):
    """A failure to build an environment that may succeed on retry."""

    def named(self, value: str, node: str, field: str = "environment") -> DistroMLError:
        return Unavailable(super().named(value, node, field).detail, field=field)


class OtherTorch(UnmetRequirement):
    """The job requires a torch version other than the node's, so it cannot reuse the node's packages."""

    def __init__(self, present: str) -> None:
        super().__init__(f"needs another torch than the node's {present}")


def other_python(wanted: str) -> UnmetRequirement:
    """Return the error for a requirement that does not support the environment's Python."""
    return UnmetRequirement(
        f"needs another Python version ({wanted}). Choose one that fits, as with --python 3.12"
    )


def missing_uv() -> UnmetRequirement:
    """Return the error for a project that needs uv on a node without it."""
    return UnmetRequirement(
        "needs uv, which is missing on the node. Install it there, or name the file that 'uv export -o pylock.toml' writes"
    )


def diagnose(output: str, exit_code: int, torch: str = "") -> UnmetRequirement:
    """Return the error that explains why pip or uv failed, given its output.

    Args:
        torch: the node's torch version, if the installer was pinned to it.
    """
    text = " ".join(output.split())  # uv wraps its lines
    if exit_code < 0:
        return TransientError(f"was not installed: signal {-exit_code} killed the installer")
    if "No space left on device" in text:
        return TransientError("was not installed: no space left on the disk. Free disk space there")
    if _REFUSED.search(text):
        return UnmetRequirement(
            "was refused by a package index. Give it credentials, as a secret of the job"
        )
    if _UNREACHABLE.search(text):
        return TransientError(
            "needs a package index that cannot be reached. Check its URL and the network"
        )
    if _HASH.search(text):
        return UnmetRequirement(
            "has a hash that a package does not match. Lock it again if that is expected"
        )
    if unresolved := _unresolved(text, torch):
        return unresolved
    if _BUILD.search(text):
        return UnmetRequirement(
            "has a package that cannot be built; the job's log says why. Choose a version that has a wheel"
        )
    last = (_ERROR.findall(output) or [f"exit code {exit_code}"])[-1]
    return UnmetRequirement(
        f"cannot be installed: {last[:MAX_QUOTED_CHARS].rstrip('.')}; the job's log has more"
    )


def diagnose_conda(output: str, exit_code: int) -> UnmetRequirement:
    """Return the error that explains why micromamba, mamba or conda failed, given its output."""
    text = " ".join(_DECORATION.sub("", output).split())
    general = diagnose(output, exit_code)
    if isinstance(general, TransientError):
        return general
    # Before solving, mamba also warns about files that a valid channel need not have.
    if _NO_CHANNEL.search(text) and "Could not solve" not in text:
        return UnmetRequirement(
            "has a channel that does not exist or refuses it; the job's log names it. Check its spelling and credentials"
        )
    if _CHANNEL_DOWN.search(text):
        return TransientError(
            "needs a channel that cannot be reached. Check its URL and the network"
        )
    if missing := _found(_CONDA_MISSING, text):
        return UnmetRequirement(
            f"needs {missing}, which its channels do not have for this machine. Check its spelling and the channels; "
            "from another platform, export with 'conda env export --from-history'"
        )
    if cause := _found(_CONDA_CONFLICT, text):
        return UnmetRequirement(
            f"has requirements in conflict. Loosen one of them: {shorten(cause.replace('─', ''), MAX_QUOTED_CHARS)}; the job's log has more"
        )
    return general


def _unresolved(text: str, torch: str) -> UnmetRequirement | None:
    """Return the error for a dependency resolution failure in ``text``, or None if there is none."""
    if package := _found(_PYTHON, text):
        return other_python(f"for {package}")
    missing = _found(_MISSING, text)
    held = re.search(rf" torch([<>=!~]\S*,)?=={re.escape(torch)}", _found(_CAUSE, text))
    if torch and ((held and not missing) or re.match(r"torch(?![\w.-])", missing)):
        return OtherTorch(torch)
    if missing and _OTHER_PYTHONS in text and _is_ignored(missing, text):
        return other_python(f"for {missing}")
    if missing:
        return UnmetRequirement(
            f"needs {missing}, and there is no such package or version. Check its spelling, and the index that has it"
        )
    if _CONFLICT.search(text):
        cause = _found(_CAUSE, text)[:MAX_QUOTED_CHARS]
        return UnmetRequirement(f"has requirements in conflict. Loosen one of them: {cause}")
    return None


def _is_ignored(requirement: str, text: str) -> bool:
    """Return whether pip skipped this requirement because of its Python version.

    pip lists skipped versions after any failure, so the list alone does not show that.
    """
    version = re.search(r"[=>~]=([\w.]+)", requirement)
    if version is None:
        return "(from versions: none)" in text
    return bool(re.search(rf" {re.escape(version[1])}[\w.]* Requires-Python", text))


def _found(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return next(filter(None, match.groups()), "") if match else ""
