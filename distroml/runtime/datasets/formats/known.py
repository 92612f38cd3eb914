"""Looks up formats by name, importing each format and its library on first use."""

from __future__ import annotations

import functools
import importlib
from typing import Final, get_args

from distroml.errors import InvalidDataset
from distroml.model.datasets.dataset import FormatName
from distroml.runtime.datasets.formats.interface import Format
from distroml.runtime.datasets.index import PREPARED

NAMES: Final[tuple[str, ...]] = get_args(FormatName)
_LIBRARIES: Final = {"pyarrow": "pyarrow", "PIL": "pillow", "soundfile": "soundfile"}


@functools.cache
def format_named(name: str) -> Format:
    """Return the format called ``name``. Raise ``InvalidDataset`` if it is unknown or its library is missing."""
    if name not in (*NAMES, PREPARED):
        raise InvalidDataset(f"There is no format {name!r}. These are known: {', '.join(NAMES)}.")
    try:
        file_format: Format = importlib.import_module(f"{__package__}.{name}").FORMAT
    except ModuleNotFoundError as error:
        library = _LIBRARIES.get((error.name or "").partition(".")[0])
        if library is None:
            raise
        raise InvalidDataset(
            f"The format {name} needs {library}, which is not installed: pip install '.[data]' in DistroML's repository"
        ) from None
    except OSError as error:  # soundfile, where its wheel includes no libsndfile
        raise InvalidDataset(
            f"The format {name} needs a library of the system: {error}. Install it on all nodes."
        ) from None
    return file_format
