"""Rewriting of the paths in a job's command and environment to point at the uploaded code.

A path into the submitted directory is redirected, since that directory may change. A relative path out of the working
directory is rejected, since nothing outside it is stored.
"""

from __future__ import annotations

import os
import posixpath
import re
import shlex
from collections.abc import Iterable
from typing import Any, Final

from distroml.client.code import editable, windows
from distroml.client.code.package import Package
from distroml.client.code.selection import Reason
from distroml.errors import InvalidSpec
from distroml.spec.frameworks.python_command import python_command
from distroml.spec.scripts import command_of

_NAMED: Final = re.compile(r"([-+\w.]+=)?(.*)", re.DOTALL)
"""The pattern of an argument with an optional ``name=`` prefix, as in options and Hydra's overrides."""
_PYTHON_PATH: Final = "PYTHONPATH"


def redirected(document: dict[str, Any], package: Package) -> tuple[dict[str, Any], list[str]]:
    """Redirect a valid job's local paths to the uploaded files. Returns the new document and notes for the user.

    Raises:
        InvalidSpec: a relative path leaves the working directory, a Windows drive path is not uploaded, or the uploaded
            files cannot shadow an editable install.
    """
    changed, paths = dict(document), _Paths(package)
    for field in ("script", "on_restart"):
        typed = command_of(document.get(field) or "", field)
        program = typed[:1] if field == "script" else []
        words = program + [paths.argument(word, field) for word in typed[len(program) :]]
        if words != typed:
            changed[field] = shlex.join(words)
    variables = {
        name: paths.variable(name, value) if isinstance(value, str) else value
        for name, value in document.get("env", {}).items()
    }
    python_path = [entry for entry in str(variables.get(_PYTHON_PATH, "")).split(":") if entry]
    if roots := _editable_roots(document, package, but_for=python_path):
        variables[_PYTHON_PATH] = ":".join([*python_path, *roots])
        paths.notes.append(
            f"An editable install leads into {package.root}. The job imports the submitted files instead, with "
            f"{_PYTHON_PATH}={variables[_PYTHON_PATH]}."
        )
    if variables:
        changed["env"] = variables
    return changed, list(dict.fromkeys(paths.notes))


def _editable_roots(
    document: dict[str, Any], package: Package, but_for: Iterable[str]
) -> list[str]:
    python = python_command(command_of(document.get("script") or ""))
    directories = editable.site_directories(python.interpreter[0] if python else None)
    known = set(map(posixpath.normpath, but_for))
    roots = [
        root for root in editable.shipped_import_roots(directories, package) if root not in known
    ]
    options = python.interpreter[1:] if python else []
    if roots and any(re.match(r"-[bBdiOPqsSuvx]*[EI]", option) for option in options):
        raise InvalidSpec(
            f"script: an editable install leads into {package.root}, and with -E or -I Python would import the files that "
            "you keep editing. Leave the option out.",
            field="script",
        )
    return roots


class _Paths:
    """A rewriter for the paths in arguments and variables, which collects notes for the user."""

    def __init__(self, package: Package) -> None:
        self._package = package
        self.notes: list[str] = []

    def argument(self, word: str, field: str) -> str:
        named = _NAMED.fullmatch(word)
        assert named is not None
        name, value = named.groups("")
        self._check_inside(value, field)
        return name + self._shipped(value, field)

    def variable(self, name: str, value: str) -> str:
        if name != _PYTHON_PATH:
            self._check_inside(value, f"env.{name}")
            return self._shipped(value, f"env.{name}")
        directories = windows.search_path(value)
        return ":".join(
            self._shipped(directory, f"env.{name}", is_code=True) for directory in directories
        )

    def _check_inside(self, value: str, field: str) -> None:
        above = re.fullmatch(
            r"(?:\.\./)+([^\s/]\S*)", posixpath.normpath(windows.with_slashes(value))
        )
        # Allow "../name" if the package has "name": the script may first change into a subdirectory.
        if above and not self._package.has(above[1].partition("/")[0]):
            raise InvalidSpec(
                f"{field}: {value} leads out of the job's working directory. Nothing is there on the nodes, and what is "
                f"written there is not kept. Use a path inside, such as {above[1]}, or an absolute path that all nodes share.",
                field=field,
            )

    def _shipped(self, value: str, field: str, *, is_code: bool = False) -> str:
        """Convert an absolute path of uploaded files to a relative one.

        Unless ``is_code`` is set, a directory is converted only if all its data is uploaded.
        """
        package = self._package
        path = package.path_of(value) if os.path.isabs(value) else None
        if path is None:
            windows.check_not_on_a_drive(value, field)
            return self._with_slashes(value) if windows.looks_like_relative_path(value) else value
        reasons = {package.left_out[excluded] for excluded in package.left_out_below(path)}
        is_whole = is_code or reasons <= {Reason.CACHE, Reason.ENVIRONMENT}
        if package.has_files(path) and is_whole:
            self.notes.append(
                f"{value} becomes {path}: the job reads the submitted copy, and what it writes there is among its own files."
            )
            return path + "/" * value.endswith("/")
        windows.check_not_on_a_drive(value, field)
        self.notes.append(
            f"{value} is not shipped{' as a whole' * package.has_files(path)}: the job uses what is there when it runs."
        )
        return value

    def _with_slashes(self, value: str) -> str:
        """Convert backslashes to slashes if ``value`` names an uploaded path.

        Any other value is left unchanged, since it may be a regular expression.
        """
        path = windows.with_slashes(value)
        if self._package.has(posixpath.normpath(path)):
            self.notes.append(f"{value} becomes {path}.")
            return path
        self.notes.append(f"{value} is passed as it is. If it is a path, write {path} for Linux.")
        return value
