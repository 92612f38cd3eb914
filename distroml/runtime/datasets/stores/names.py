"""Validates file names in stores, and builds the related error messages."""

from __future__ import annotations

from distroml.errors import DatasetChanged, InvalidDataset


def checked(name: str, url: str) -> str:
    """Return ``name``, or raise ``InvalidDataset`` if it could escape the store. Names in an index are untrusted."""
    if "\0" in name or not {"", ".", ".."}.isdisjoint(name.split("/")):
        raise InvalidDataset(f"{name!r} is not the name of a file in {url}.")
    return name


def is_listed(name: str) -> bool:
    """Return whether an object belongs in a listing, that is, is neither hidden nor a folder marker."""
    return all(part and not part.startswith(".") for part in name.split("/"))


def as_pattern(path: str) -> str:
    """Return advice for a nonexistent path that looks like a glob pattern, or an empty string."""
    if "*" not in path:
        return ""
    pattern = path[path.rfind("/", 0, path.index("*")) + 1 :]
    return f"A location cannot be a glob pattern: give the folder, and --include '/{pattern}'."


def missing(name: str, url: str, where: str = "") -> DatasetChanged:
    return DatasetChanged(
        f"{url} has no file {name!r}{where}. Put it back, or register the files again as a new version."
    )
