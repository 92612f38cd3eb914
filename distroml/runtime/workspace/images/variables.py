"""Decides which environment variables a process in a container gets from its node, and which from its image."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import PurePath
from typing import Final

from distroml.spec.frameworks.containers import Mount

_OF_INSTALLATION: Final = (
    *("PATH", "LD_*", "PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE", "VIRTUAL_ENV", "CONDA_*"),
    *("LANG", "LANGUAGE", "LC_*", "BASH_FUNC_*", "NCCL_VERSION"),
)
"""Variables that describe the programs and locales installed on the node."""
_OF_HARDWARE: Final = ("*_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "NCCL_*", "GLOO_*", "UCX_*", "FI_*")
"""Variables that describe the node's devices and network, which an image cannot know."""
_OF_STORES: Final = ("AWS_*", "AZURE_*", "GOOGLE_*", "HF_*")
_CREDENTIALS: Final = ("*_KEY", "*_SECRET", "*_TOKEN", "*_PASSWORD")
"""Variables that are never treated as paths, although their Base64 values may start with a slash."""


def changes(
    node: Mapping[str, str], image: Mapping[str, str], mounts: Sequence[Mount]
) -> dict[str, str | None]:
    """Return the changes to the ``node``'s environment variables inside a container; None removes a variable.

    The ``image``'s variables override the node's, except for those that describe the hardware.
    """
    removed = {
        name
        for name, value in node.items()
        if _matches(name, _OF_INSTALLATION) or _is_unmounted(name, value, mounts)
    }
    kept = {name for name in node.keys() - removed if _matches(name, _OF_HARDWARE)}
    return dict.fromkeys(sorted(removed)) | {
        name: image[name] for name in image if name not in kept
    }


def missed(node: Mapping[str, str], mounts: Sequence[Mount]) -> list[str]:
    """Return the node's hardware and store variables that are dropped because their paths are not mounted."""
    return sorted(
        name
        for name, value in node.items()
        if _matches(name, _OF_HARDWARE + _OF_STORES) and _is_unmounted(name, value, mounts)
    )


def _is_unmounted(name: str, value: str, mounts: Sequence[Mount]) -> bool:
    is_path = value.startswith("/") and not _matches(name, _CREDENTIALS)
    return is_path and not any(PurePath(value).is_relative_to(mount.target) for mount in mounts)


def _matches(name: str, patterns: Iterable[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)
