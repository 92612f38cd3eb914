"""Editable installs that lead into the directory that is shipped. Through them a job would import files that are still edited.

The files that installers leave in ``site-packages`` are read; nothing of them is run.
"""

from __future__ import annotations

import ast
import contextlib
import os
import re
import site
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from distroml.client.code.ignoring import IGNORE_FILE
from distroml.client.code.package import Package
from distroml.errors import InvalidSpec

_MAPPING: Final = re.compile(r"^MAPPING\b[^=]*= *(\{.*\})$", re.MULTILINE)
"""In the finder that setuptools writes."""
_MAP_MODULE: Final = re.compile(r"^F\.map_module(\(.*\))$", re.MULTILINE)
"""In that of the package ``editables``, which hatch and PDM use."""
_MODULE_SUFFIXES: Final = (".py", ".so", ".pyd")
MAX_NAMESPACE_DEPTH: Final = 2
"""How many directories without ``__init__.py`` may be above a module that is installed as a link."""


def site_directories(interpreter: str | None) -> list[Path]:
    """Those of a Python that is named by an absolute path. For any other command, those of this one: nodes are often started
    from the same environment."""
    if interpreter and os.path.isabs(interpreter):
        return sorted(Path(interpreter).parent.parent.glob("lib/python*/site-packages"))
    return [Path(one) for one in (*site.getsitepackages(), site.getusersitepackages())]


def shipped_import_roots(directories: Sequence[Path], package: Package) -> list[str]:
    """The directories of the code that have to be on the path for the shipped modules to be imported, not the installed ones.

    Raises:
        InvalidSpec: the shipped ones would not do.
    """
    roots: dict[str, None] = {}
    for directory in directories:
        for name, target in _installed(directory):
            path = package.path_of(target)
            if path is None or name == "distroml" or not package.has_files(path):
                continue
            _check_complete(path, package)
            roots[_import_root(name, path) if name else path] = None
    return list(roots)


def _installed(directory: Path) -> Iterator[tuple[str, Path]]:
    """Modules with their files or directories. Without a name, a directory is put on the path."""
    for file in sorted(directory.glob("*.pth")):
        for line in _text_of(file).splitlines():
            if line.strip() and not line.startswith(("#", "import ", "import\t")):
                added = directory / line.rstrip()
                if added.name.startswith("__editable__."):  # setuptools' strict mode
                    yield from _linked(added)
                else:
                    yield "", added
    for file in sorted(directory.glob("_*editable*.py")):
        text, mapped = _text_of(file), dict[str, str]()
        with contextlib.suppress(ValueError, SyntaxError, TypeError):
            for found in _MAPPING.findall(text):
                mapped |= ast.literal_eval(found)
            mapped |= dict(map(ast.literal_eval, _MAP_MODULE.findall(text)))
        for name, target in mapped.items():
            # setuptools names a single module without its suffix.
            is_single = not os.path.isdir(target) and os.path.isfile(f"{target}.py")
            yield name, Path(f"{target}.py" if is_single else target)
    yield from _linked(directory)  # flit install --symlink


def _linked(directory: Path, above: tuple[str, ...] = ()) -> Iterator[tuple[str, Path]]:
    """The modules and packages of a directory that are links, or whose ``__init__.py`` is one, and where they lead."""
    try:
        with os.scandir(directory) as listing:
            children = sorted(listing, key=lambda child: child.name)
    except OSError:
        return
    for child in children:
        names = (*above, child.name.removesuffix(".py"))
        if not names[-1].isidentifier():
            continue
        init = os.path.join(child, "__init__.py")
        if child.is_symlink():
            if child.name.endswith(".py") or os.path.isdir(child):
                yield ".".join(names), Path(os.path.realpath(child))
        elif os.path.islink(init):
            yield ".".join(names), Path(os.path.realpath(init)).parent
        elif child.is_dir() and len(above) < MAX_NAMESPACE_DEPTH and not os.path.exists(init):
            yield from _linked(Path(child), names)


def _text_of(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8-sig", errors="surrogateescape")
    except OSError:  # Python passes over it too
        return ""


def _import_root(name: str, path: str) -> str:
    module = path.removesuffix("/__init__.py").removesuffix(".py")
    wanted = name.replace(".", "/")
    if not f"/{module}".endswith(f"/{wanted}"):
        raise InvalidSpec(
            f"code: an editable install imports '{name}' from {path}, so the job would run files that you keep editing. "
            f"Move them to a directory named {wanted}, or install the package without -e.",
            field="code",
        )
    return module.removesuffix(wanted).rstrip("/") or "."


def _check_complete(path: str, package: Package) -> None:
    """Builds leave modules in the source tree that git ignores, such as extensions and ``_version.py``."""
    for left_out in package.left_out_below(path):
        is_module = left_out.endswith(_MODULE_SUFFIXES)
        if is_module and package.has(f"{os.path.dirname(left_out)}/__init__.py"):
            raise InvalidSpec(
                f"code: {left_out} belongs to an editable install, and is left out of the code "
                f"({package.left_out[left_out]}). Add the line '!/{left_out}' to {IGNORE_FILE}.",
                field="code",
            )
