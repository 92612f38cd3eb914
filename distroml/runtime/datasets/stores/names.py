"""The names of files in stores. Pure."""

from __future__ import annotations

from distroml.errors import DatasetChanged, InvalidDataset


def checked(name: str, url: str) -> str:
    """``name``, unless it leads out of the store. An index may come from a job, so its names are not trusted."""
    if "\0" in name or not {"", ".", ".."}.isdisjoint(name.split("/")):
        raise InvalidDataset(f"{name!r} is not the name of a file in {url}.")
    return name


def is_listed(name: str) -> bool:
    """False for what is hidden, and for the objects with which consoles mark folders."""
    return all(part and not part.startswith(".") for part in name.split("/"))


def as_pattern(path: str) -> str:
    """What to do if a place that does not exist looks like a pattern; else nothing."""
    if "*" not in path:
        return ""
    pattern = path[path.rfind("/", 0, path.index("*")) + 1 :]
    return f"A location cannot be a glob pattern: give the folder, and --include '/{pattern}'."


def missing(name: str, url: str, where: str = "") -> DatasetChanged:
    return DatasetChanged(
        f"{url} has no file {name!r}{where}. Put it back, or register the files again as a new version."
    )
