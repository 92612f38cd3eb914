"""The user's function in ``prepare``: unlike a transform in a job, it may make none or several samples of one."""

from __future__ import annotations

import functools
import pkgutil
import sys
import traceback
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.formats.interface import Sample
from distroml.runtime.datasets.reading.transforms import Transforms
from distroml.runtime.datasets.tasks.packing import Unfit

Expand = Callable[[Sample, int], list[Sample]]
"""Of a sample and its id. Raises ``Unfit``."""
_TRANSIENT_ERRORS = (MemoryError, ConnectionError, TimeoutError)
"""After these the job starts again; after any other it would only fail again."""


def expander(name: str | None, code: Path) -> Expand:
    """The transform ``module:function``. It sees seed 0 and epoch 0, and the global generators are seeded for each sample.

    Raises:
        InvalidDataset: it cannot be imported or called.
    """
    if name is None:
        return lambda sample, _: [sample]
    function = _load(name, code)

    @functools.wraps(function)
    def several(*arguments: Any) -> list[Sample]:
        try:
            made = function(*arguments)
            is_several = isinstance(made, Iterable) and not isinstance(made, Mapping | str | bytes)
            found = list(made) if is_several else [] if made is None else [made]
        except _TRANSIENT_ERRORS:
            raise
        except Exception as error:
            traceback.print_exc()
            raise Unfit(
                f"made the transform {name} raise {type(error).__name__}: {error}. The job's log has the traceback"
            ) from None
        return [_checked(one, name) for one in found]

    transforms = Transforms([several])
    return lambda sample, number: transforms.apply([sample], 0, [0], [number])[0]


def _checked(made: object, name: str) -> Sample:
    if not isinstance(made, Mapping):
        raise Unfit(
            f"became {type(made).__name__} in the transform {name}. It must return a dict, several dicts, or None"
        )
    return dict(made)


def _load(name: str, code: Path) -> Callable[..., Any]:
    sys.path.insert(0, str(code))
    try:
        function = pkgutil.resolve_name(name)
        function = function() if isinstance(function, type) else function
    except _TRANSIENT_ERRORS:
        raise
    except Exception as error:
        traceback.print_exc()
        raise InvalidDataset(
            f"The transform {name} cannot be loaded: {type(error).__name__}: {error}. Its module must be in the "
            "directory that is uploaded (--code), and what that imports must be installed on all nodes."
        ) from None
    if not callable(function):
        raise InvalidDataset(
            f"The transform {name} is not a function; name one that takes a sample."
        )
    found: Callable[..., Any] = function
    return found
