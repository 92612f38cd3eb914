"""The files that a script has got from the Hugging Face hub or its cache. A rehearsal needs those of its rank.

A cache cannot tell whether an optional file, such as added tokens, does not exist or has only not been downloaded.
"""

from __future__ import annotations

import os
import re

from ..hooks.table import REHEARSAL

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Collection
    from typing import Any

    from ..hooks.wrappers import Call

MAX_FILES = 10_000
_IN_CACHE = re.compile(r"(.*)/(\w+--[^/]+/snapshots/\w+/.+)")
taken: dict[str, str] = {}
"""The cache folder of each file, by its path within that: ``models--OWNER--NAME/snapshots/COMMIT/FILE``."""


def watch(file_download: Any) -> None:
    """Install the hooks, in a process that has just imported this module of ``huggingface_hub``."""
    for name in ("hf_hub_download", "try_to_load_from_cache"):
        REHEARSAL.observe(file_download, name, after=_note)


def _note(call: Call) -> None:
    found = _IN_CACHE.fullmatch(call.result) if isinstance(call.result, str) else None
    if found and len(taken) < MAX_FILES:
        taken[found[2]] = found[1]


def first_lacking(wanted: Collection[str], caches: Collection[str]) -> str | None:
    """Return one of a rank's files that is in none of ``caches``, or of whose repository this process has another commit."""
    commits = {_commit_of(name) for name in wanted}
    others = {repository for repository, _ in {*map(_commit_of, taken)} - commits}
    for name in wanted:
        is_there = any(os.path.exists(os.path.join(cache, name)) for cache in caches)
        if not is_there or _commit_of(name)[0] in others:
            return name
    return None


def _commit_of(name: str) -> tuple[str, str]:
    repository, _, commit, _ = name.split("/", 3)
    return repository, commit
