"""Writes a job's page to a file, and never over a file that is not such a page."""

from __future__ import annotations

import os
import re
import secrets
import tempfile
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Final

from distroml.common.files import replacing
from distroml.errors import InvalidRequest, StoreError

_END: Final = b"\n<!-- written by distroml report -->\n"
"""The end of each page, by which a later report knows that it may replace the file."""


def default_stem(name: str, started_at: float, job_id: str) -> str:
    """Return a file name that only the pages of one job have."""
    words = name, datetime.fromtimestamp(started_at).strftime("%Y%m%d-%H%M"), job_id[-4:]
    return re.sub(r"[^\w.-]", "_", "-".join(filter(None, ("report", *words))), flags=re.ASCII)


def write_page(page: bytes, output: Path | None, stem: str) -> Path:
    """Write a page that only this user can read, and return its path.

    Args:
        output: a file or a folder. By default it is the current folder, or a temporary one if that cannot be written.

    Raises:
        InvalidRequest: ``output`` is another file.
        StoreError: it cannot be written.
    """
    try:
        if output is None:
            try:
                return _write(_free_name(Path(), stem), page)
            except OSError:
                return _write(_free_name(Path(tempfile.mkdtemp(prefix="report-")), stem), page)
        if output.is_dir():
            return _write(_free_name(output, stem), page)
        if output.exists() and not output.is_file():  # a device or a pipe
            output.write_bytes(page)
            return output
        if output.exists() and output.stat().st_size and not _is_own_page(output):
            raise InvalidRequest(
                f"{output} exists, and is not the page of a report. Name another file, or delete it.",
                field="--output",
            )
        _write(Path(os.path.realpath(output)), page)
        return output
    except OSError as error:
        raise StoreError(
            f"The page cannot be written to {output or 'the current folder'}: {error.strerror}. "
            "Name another file with --output."
        ) from None


def _free_name(folder: Path, stem: str) -> Path:
    paths = (folder / f"{stem}{f'-{number}' * (number > 1)}.html" for number in count(1))
    return next(
        path
        for path in paths
        if not os.path.lexists(path) or (not path.is_symlink() and _is_own_page(path))
    )


def _is_own_page(path: Path) -> bool:
    try:
        stat = path.stat()
        if not path.is_file() or (hasattr(os, "geteuid") and stat.st_uid != os.geteuid()):
            return False
        with path.open("rb") as file:
            file.seek(max(0, stat.st_size - len(_END)))
            return file.read() == _END
    except OSError:
        return False


def _write(path: Path, page: bytes) -> Path:
    with replacing(path, path.with_name(f".{path.name}.{secrets.token_hex(4)}")) as draft:
        draft.touch(0o600, exist_ok=False)
        draft.write_bytes(page + _END)
    return path
