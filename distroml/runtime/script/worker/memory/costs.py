"""The file through which ``distroml-run`` tells its workers what the last write of the state has cost."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.files import replacing
from distroml.errors import UNDECODABLE
from distroml.model.layout.script_facts import Writing
from distroml.runtime.script.inside.injected.line import LAUNCHER

_NAME: Final = "state-cost.json"


def announce(directory: Path, writing: Writing) -> None:
    """Replace the file in a launcher's private directory. On a disk error the old one stays."""
    path = directory / _NAME
    with suppress(OSError), replacing(path, path.with_suffix(".new")) as draft:
        draft.write_bytes(msgspec.json.encode(writing))


def announced() -> Writing | None:
    """Return what this process's launcher has announced, if anything."""
    with suppress(KeyError, OSError, *UNDECODABLE):
        return decode_json(Path(os.environ[LAUNCHER], _NAME).read_bytes(), type=Writing)
    return None
