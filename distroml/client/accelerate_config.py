"""Warnings about local ``accelerate config`` settings, which ``accelerate launch`` applies but jobs do not."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable, decode

_PLAIN_TYPES: Final = frozenset({"NO", "MULTI_CPU", "MULTI_GPU"})
"""Values of ``distributed_type`` that only say how ranks are started."""


def default_file() -> Path:
    """Return the path of Accelerate's default configuration file."""
    cache = os.environ.get("XDG_CACHE_HOME", "~/.cache")
    home = os.environ.get("HF_HOME", os.path.join(cache, "huggingface"))
    return Path(os.path.expanduser(home), "accelerate", "default_config.yaml")


def notes_on(file: Path, variables: Mapping[str, Any]) -> list[str]:
    """Return a warning that ``file`` is ignored, or an empty list if it does not exist.

    The warning names the settings that the job's environment ``variables`` do not replace.
    """
    warning = f"{file} is not followed, unlike under accelerate launch."
    try:
        saved = documents.parse(decode(file.read_bytes()), "yaml", may_be_empty=True)
    except (FileNotFoundError, NotADirectoryError):
        return []
    except (OSError, Unreadable) as error:
        return [f"{warning} It cannot be read either: {error}"]
    missing = "; ".join(_not_applied(saved, variables))
    return [f"{warning} The job runs without {missing}." if missing else warning]


def _not_applied(saved: Mapping[str, Any], variables: Mapping[str, Any]) -> Iterator[str]:
    precision = saved.get("mixed_precision")
    if _is_on(precision) and "ACCELERATE_MIXED_PRECISION" not in variables:
        yield f"its mixed precision (add --mixed_precision {precision})"
    dynamo = saved.get("dynamo_config")
    backend = (dynamo if isinstance(dynamo, dict) else saved).get("dynamo_backend")
    if _is_on(backend) and "ACCELERATE_DYNAMO_BACKEND" not in variables:
        yield f"its compiler (add --dynamo_backend {str(backend).lower()})"
    kind = str(saved.get("distributed_type", "NO")).upper()
    if _is_on(kind) and kind not in _PLAIN_TYPES and f"ACCELERATE_USE_{kind}" not in variables:
        yield f"{kind} (set Accelerate's variables for it with --env)"


def _is_on(value: object) -> bool:
    """Return whether a setting is enabled. YAML parses an unquoted ``no`` as false."""
    return str(value).lower() not in ("no", "false", "none", "")
