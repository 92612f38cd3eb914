"""Queries a Python interpreter for its version, ABI and installed packages."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.runtime.workspace.environments.failures import (
    MAX_QUOTED_CHARS,
    TransientError,
    UnmetRequirement,
)

PROBE_TIMEOUT_S: Final = 60.0
SHEBANG_BYTES: Final = 1024
_NAME: Final = re.compile(r"python[\d.]*t?")
_OWN_NAMES: Final = ("python", "python3")
_ANSWER: Final = re.compile(rb"^interpreter: (.*)$", re.MULTILINE)
"""Matches the probe's output line, which has a prefix because wrappers and ``sitecustomize`` may print too."""
_QUESTION: Final = r"""
import json, os, platform, re, sys, sysconfig
packages = {}
for folder in sys.path:
    for entry in os.listdir(folder) if os.path.isdir(folder) and os.access(folder, os.R_OK) else ():
        record = re.match(r"([^-]+)-([^-]+).*\.(dist|egg)-info$", entry)
        if record:
            packages.setdefault(re.sub(r"[_.]+", "-", record.group(1)).lower(), record.group(2))
libc, release = platform.libc_ver()
print("\ninterpreter: " + json.dumps({
    "path": sys.executable,
    "version": sys.version_info[:3],
    "abi": sysconfig.get_config_var("EXT_SUFFIX") or "",
    "glibc": release if libc == "glibc" else "",
    "packages": packages,
}))
"""


class Interpreter(Struct, frozen=True, kw_only=True):
    """The path, version, ABI and packages that a Python interpreter reports."""

    path: str
    version: tuple[int, int, int]
    abi: str
    """The file suffix of extension modules, such as ``.cpython-312-x86_64-linux-gnu.so``."""
    glibc: str
    """The version of glibc; empty with another C library."""
    packages: dict[str, str]
    """The versions of the installed packages, by normalized name."""
    is_in_container: bool = False

    @property
    def release(self) -> str:
        return ".".join(map(str, self.version))


def probe(python: str, variables: Mapping[str, str], prefix: Sequence[str] = ()) -> Interpreter:
    """Run an interpreter once to find out its version, ABI and packages.

    Args:
        variables: the complete process environment.
        prefix: the command prefix that runs a program in the interpreter's container.

    Raises:
        UnmetRequirement: the program cannot be run, or is not Python.
    """
    try:
        result = subprocess.run(
            [*prefix, python, "-c", _QUESTION],
            env=variables,
            cwd="/",
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=PROBE_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise TransientError(
            f"needs {python}, which did not start within {PROBE_TIMEOUT_S:g} s. Check the disk that it is on"
        ) from None
    except OSError as error:
        raise _unusable(python, str(error.strerror)) from None
    match = _ANSWER.search(result.stdout)
    if match is None:
        last = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise _unusable(python, last[:MAX_QUOTED_CHARS] or "it does not answer as Python does")
    interpreter = decode_json(match[1], type=Interpreter)
    return msgspec.structs.replace(interpreter, is_in_container=bool(prefix))


def named_by(command: Sequence[str], path: str) -> str | None:
    """Return the path of the interpreter that a command selects explicitly, or None.

    The interpreter may follow a wrapper such as ``nice``, or be in the program's shebang line.

    Args:
        path: the ``PATH`` that the command runs with.
    """
    if command[0] in _OWN_NAMES or command[0].endswith(".py"):
        return None
    for word in (*_shebang(shutil.which(command[0], path=path)), *command):
        if _NAME.fullmatch(os.path.basename(word)):
            return shutil.which(word, path=path)
    return None


def _shebang(program: str | None) -> list[str]:
    with suppress(OSError), open(program or "", "rb") as file:
        if file.read(2) == b"#!":
            return os.fsdecode(file.readline(SHEBANG_BYTES)).split()
    return []


def _unusable(python: str, cause: str) -> UnmetRequirement:
    return UnmetRequirement(
        f"cannot be used: {python} does not run ({cause}). Name an interpreter that the job's user can run on every node, "
        "such as /opt/env/bin/python"
    )
