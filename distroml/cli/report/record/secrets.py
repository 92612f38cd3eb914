"""Finds the secrets in a job's specification, and keeps them out of a record, whose page is meant to be shared. Pure."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from itertools import pairwise
from typing import Any, Final

from distroml.security.secret_values import values_in

_PRIVATE_FIELDS: Final[Mapping[str, Any]] = {
    "env": {},
    "params": {},
    "on_restart": "",
    "webhook": None,
}
"""The fields of a specification that a record leaves out, with their empty values."""


def values_in_spec(spec: Mapping[str, Any]) -> set[str]:
    """Return the secret-looking values in a job's specification."""
    variables: dict[str, str] = {}
    for section in ("env", "params", "model_options", "dataset_options"):
        items = (spec.get(section) or {}).items()
        variables |= {name: value for name, value in items if isinstance(value, str)}
    command = f"{spec.get('script') or ''} {spec.get('on_restart') or ''}"
    return values_in(variables, words_in(command))


def without_arguments(job: Mapping[str, Any]) -> dict[str, Any]:
    """Return a job without its environment and its script's arguments."""
    spec = {name: _PRIVATE_FIELDS.get(name, value) for name, value in job["spec"].items()}
    if spec.get("script"):
        words = [word for word in words_in(spec["script"]) if "=" not in word] or ["script"]
        for before, word in pairwise(words):
            if before == "-m" or re.fullmatch(r"[\w./-]+\.(?:py|sh)", word):
                words[1:] = [*["-m"][: before == "-m"], word]
                break
        else:
            del words[1:]
        spec["script"] = shlex.join(words[:1] if words[0].endswith((".py", ".sh")) else words)
    return {**job, "spec": spec}


def words_in(command: str) -> list[str]:
    """Split a command as a shell would, or at its spaces if its quotes do not match."""
    try:
        return shlex.split(command)
    except ValueError:
        return command.split()
