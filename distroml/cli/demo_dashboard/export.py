"""Export of the demo to a folder, replacing an earlier export but never unrelated files."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.files import write_durably
from distroml.errors import UNDECODABLE, InvalidRequest, StoreError

MANIFEST = "distroml-demo.json"
"""The file that lists the exported files' hashes. Only files that match one are replaced or removed."""


class _Manifest(msgspec.Struct, frozen=True):
    written_sha256: list[str]


def export(files: Mapping[str, bytes], folder: Path) -> None:
    """Write ``files`` below ``folder``, in their order, and remove what is left of an earlier export.

    Raises:
        InvalidRequest: a destination holds a file that no export wrote, or that was edited; nothing was written.
        StoreError: the folder cannot be written.
    """
    try:
        _export({folder / name: body for name, body in files.items()}, folder)
    except OSError as error:
        raise StoreError(
            f"Cannot write the demo to {error.filename or folder}: {error.strerror}."
        ) from None


def _export(files: Mapping[Path, bytes], folder: Path) -> None:
    current = set(map(_hash, files.values()))
    known = _earlier(folder / MANIFEST) | current
    for path in files:
        if (path.exists() or path.is_symlink()) and not _has_one_of(path, known):
            raise _in_the_way(path)
    folders = {path.parent for path in files}
    for directory in folders:
        directory.mkdir(parents=True, exist_ok=True)
    # Include the earlier hashes, so that an interrupted export can be repeated.
    _write_manifest(folder, known)
    for path, body in files.items():
        write_durably(path, body, mode=0o644, overwrite=True)
    # File names change between versions only in subfolders. An extra top-level file is a user's copy.
    for path in [path for directory in folders - {folder} for path in directory.iterdir()]:
        if path not in files and _has_one_of(path, known):
            path.unlink()
    _write_manifest(folder, current)


def _earlier(manifest: Path) -> set[str]:
    """Return the hashes recorded by an earlier export, or an empty set if there was none."""
    try:
        return set(decode_json(manifest.read_bytes(), type=_Manifest).written_sha256)
    except FileNotFoundError:
        return set()
    except UNDECODABLE:
        raise _in_the_way(manifest) from None


def _write_manifest(folder: Path, hashes: set[str]) -> None:
    body = msgspec.json.encode(_Manifest(sorted(hashes)))
    write_durably(folder / MANIFEST, body, mode=0o644, overwrite=True)


def _has_one_of(path: Path, hashes: set[str]) -> bool:
    return path.is_file() and not path.is_symlink() and _hash(path.read_bytes()) in hashes


def _hash(body: bytes) -> str:
    return hashlib.sha256(body).hexdigest()


def _in_the_way(path: Path) -> InvalidRequest:
    return InvalidRequest(
        f"{path} was not written by this command, or has been changed since. Nothing was written; "
        "move it away, or name another folder."
    )
