"""Helpers for ``checkpoint export`` in a framework's own format, or from a state directory.

They select the exporter and stage its output, so that an incomplete export never appears at the destination.
"""

from __future__ import annotations

import importlib
import re
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

from distroml.common.files import sync_directory, sync_file
from distroml.errors import InvalidRequest
from distroml.spec.frameworks.exports import EXPORTERS, FOLDER, Export

if TYPE_CHECKING:
    from distroml.runtime.checkpoint.kept.export import Exported

KEPT_EXPORTER: Final = "distroml.runtime.checkpoint.kept.export"
"""The module that reads a state directory. Like a framework's exporter, it runs here, since no node has that state."""
MARK: Final = ".distroml-export"
"""The marker file in every exported folder. ``--force`` replaces a non-empty folder only if it has one."""


def exporter_for(framework: str, output: Path, options: list[str]) -> Callable[[Export], None]:
    """Return the function that writes a model of ``framework`` to ``output``.

    Raises:
        InvalidRequest: the output or one of the ``options`` is unsupported, or the framework is not installed.
    """
    exporter = EXPORTERS.get(framework)
    suffixes = exporter.suffixes if exporter else ()
    if exporter is None or not (FOLDER in suffixes or output.name.endswith(suffixes)):
        raise InvalidRequest(
            f"{output} must end in {' or '.join((*suffixes, '.safetensors', '.pt'))}, which selects the format.",
            field="--output",
        )
    for option in options:
        if option not in exporter.options:
            raise InvalidRequest(
                f"--{option} is not for a job of the framework '{framework}'.", field=f"--{option}"
            )
    try:
        export: Callable[[Export], None] = importlib.import_module(exporter.module).export
    except ModuleNotFoundError as error:
        raise InvalidRequest(
            f"Writing {output} needs {error.name} on this machine: pip install '.[{framework}]' in DistroML's repository. "
            "Plain weights, FILE.safetensors, need nothing.",
            field="--output",
        ) from None
    return export


def export_kept(
    place: str, step: int | None, into: Path, tell: Callable[[str], None]
) -> list[Exported]:
    """Call ``export`` of ``KEPT_EXPORTER``."""
    exported: list[Exported] = importlib.import_module(KEPT_EXPORTER).export(
        place, step, into, tell
    )
    return exported


def paths_for(models: Sequence[str], output: Path) -> list[Path]:
    """Return a file for each model: ``output`` for the first, and one with its name beside it for each other one."""
    paths = [output]
    for name in models[1:]:
        word = "-".join(re.findall(r"\w+", name))
        while (path := output.with_suffix(f".{word}{output.suffix}")) in paths:
            word += "_"
        paths.append(path)
    return paths


def check_files(paths: Sequence[Path], *, force: bool) -> None:
    """Raise ``InvalidRequest`` if one of the paths is a folder, or without ``force`` a file."""
    for path in paths:
        if path.is_dir():
            raise InvalidRequest(f"{path} is a folder; name a file.", field="--output")
        check_replaceable(path, force=force)


def check_replaceable(output: Path, *, force: bool) -> None:
    """Raise ``InvalidRequest`` unless an export may be written to ``output``.

    The path must be missing or an empty folder. With ``force`` it may also be a file or an earlier export.
    """
    if not output.exists() or (output.is_dir() and not any(output.iterdir())):
        return
    if output.is_dir() and not (output / MARK).exists():
        raise InvalidRequest(
            f"{output} is a folder with other files than an export's; name a new one.",
            field="--output",
        )
    if not force:
        raise InvalidRequest(f"{output} exists; replace it with --force.", field="--output")


@contextmanager
def drafting(output: Path) -> Iterator[tuple[Path, Path]]:
    """Yield temporary paths for the downloaded weights and for a draft of the output.

    The draft replaces ``output`` if the block succeeds.
    """
    output = output.resolve()
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{output.name}.", dir=output.parent) as scratch:
        draft = Path(scratch, "draft", output.name)
        draft.parent.mkdir()
        yield Path(scratch, "weights.safetensors"), draft
        for file in files_of(draft):
            sync_file(file)
        if draft.is_dir():
            (draft / MARK).touch()
        if output.exists() and (draft.is_dir() or output.is_dir()):
            output.rename(Path(scratch, "replaced"))
        draft.replace(output)
        sync_directory(output.parent)


def files_of(output: Path) -> list[Path]:
    return [path for path in (output, *output.rglob("*")) if path.is_file()]
