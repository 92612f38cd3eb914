"""Loads the user's transform for ``prepare``, which, unlike a job's, may return no sample or several."""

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
"""A function from a sample and its id to the output samples. It may raise ``Unfit``."""
_TRANSIENT_ERRORS = (MemoryError, ConnectionError, TimeoutError)
"""The errors after which the job restarts. Any other error would only recur."""


def expander(name: str | None, code: Path) -> Expand:
    """Load the transform ``module:function`` as an ``Expand`` function, or return the identity for None.

    The transform receives seed 0 and epoch 0, and the global random generators are seeded for each sample.

    Raises:
        InvalidDataset: the transform cannot be imported or called.
    """
    if name is None:
        return lambda sample, _: [sample]
    function = _load(name, code)

    @functools.wraps(function)
    def several(*arguments: Any) -> list[Sample]:
        try:
            result = function(*arguments)
            is_several = isinstance(result, Iterable) and not isinstance(
                result, Mapping | str | bytes
            )
            outputs = list(result) if is_several else [] if result is None else [result]
        except _TRANSIENT_ERRORS:
            raise
        except Exception as error:
            traceback.print_exc()
            raise Unfit(
                f"made the transform {name} raise {type(error).__name__}: {error}. The job's log has the traceback"
            ) from None
        return [_checked(output, name) for output in outputs]

    transforms = Transforms([several])
    return lambda sample, number: transforms.apply([sample], 0, [0], [number])[0]


def _checked(output: object, name: str) -> Sample:
    if not isinstance(output, Mapping):
        raise Unfit(
            f"became {type(output).__name__} in the transform {name}. It must return a dict, several dicts, or None"
        )
    return dict(output)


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
    transform: Callable[..., Any] = function
    return transform
