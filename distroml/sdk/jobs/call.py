"""The script that calls a submitted function on each rank and writes the outcome to the job's working directory.

This file is uploaded with the job, so client and rank agree whatever version the nodes run. It imports nothing from
DistroML.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import os
import pickle
import sys
import traceback
from pathlib import Path
from typing import Any

DIRECTORY = ".distroml"
SCRIPT_FILE = f"{DIRECTORY}/call.py"
SETTINGS_FILE = f"{DIRECTORY}/call.json"
CALL_FILE = f"{DIRECTORY}/call.pickle"
RESULT_FILE = f"{DIRECTORY}/result.pickle"
ERROR_FILE = DIRECTORY + "/error-{generation}-{rank}.pickle"
EXIT_NO_RETRY = 78
"""The exit code (EX_CONFIG) which signals that a restart would not help."""


class CannotCall(Exception):
    """The function cannot be loaded on this node, or its result cannot be pickled."""


def python_version() -> str:
    """Return this Python's ``major.minor`` version, on which the bytecode in pickled functions depends."""
    return f"{sys.version_info.major}.{sys.version_info.minor}"


def main() -> None:
    folder = Path.cwd()  # the function may change the working directory
    settings = json.loads((folder / SETTINGS_FILE).read_bytes())
    sys.path[:1] = [str(folder / path) for path in settings["path"]]
    function, args, kwargs = _load(folder, settings["python"])
    rank = int(os.environ["RANK"])
    generation = int(os.environ["TORCHELASTIC_RESTART_COUNT"]) + 1
    error_file = folder / ERROR_FILE.format(generation=generation, rank=rank)
    # Remove any outcome that was inherited with another job's files.
    error_file.unlink(missing_ok=True)
    if rank == 0:
        (folder / RESULT_FILE).unlink(missing_ok=True)
    try:
        result = function(*args, **kwargs)
        if inspect.iscoroutine(result):
            result = asyncio.run(result)
    except Exception as error:
        if settings["keep_errors"]:
            with contextlib.suppress(CannotCall, OSError):  # the traceback is the fallback
                _write_pickle(error_file, error)
        raise
    if rank == 0:
        _write_pickle(folder / RESULT_FILE, result)


def _load(folder: Path, submitted_with: str) -> Any:
    if submitted_with != (here := python_version()):
        raise CannotCall(
            f"The function was submitted from Python {submitted_with}, and this node runs Python {here}. Submit it from "
            f"Python {here}, give python='{submitted_with}', or put it in a file and submit that as a script."
        )
    try:
        return pickle.loads((folder / CALL_FILE).read_bytes())
    except (ImportError, AttributeError) as error:
        raise CannotCall(
            f"The function needs something that is missing on this node: {error}. Put your own modules in the "
            "uploaded directory, and name packages with their versions in a requirements file (environment=...)."
        ) from error


def _write_pickle(file: Path, value: object) -> None:
    """Pickle ``value`` to ``file`` atomically."""
    import cloudpickle

    try:
        data = cloudpickle.dumps(value)
    except Exception as error:  # pickling can raise any exception
        raise CannotCall(
            f"What the function returned cannot be pickled: {error}. Return plain values, and save the rest to files."
        ) from error
    part = file.with_suffix(".part")
    part.write_bytes(data)
    part.replace(file)


if __name__ == "__main__":
    try:
        main()
    except CannotCall:
        traceback.print_exc()
        sys.exit(EXIT_NO_RETRY)
