"""Isolation settings: each project's Unix user, and what its workers inherit from the node."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

import msgspec
from msgspec import Struct

from distroml.common.host.isolation.sandbox_plan import User
from distroml.common.host.isolation.users import find_user
from distroml.errors import ConfigError

USUAL_VARIABLES: Final = (
    *("PATH", "LD_LIBRARY_PATH", "LANG", "LANGUAGE", "LC_*", "TZ", "PYTHON*"),
    *("SSL_CERT_FILE", "SSL_CERT_DIR", "ATEN_CPU_CAPABILITY", "*_VISIBLE_DEVICES"),
    *("OMP_*", "MKL_*", "OPENBLAS_*", "CUDA_*", "CUBLAS_*", "NCCL_*", "GLOO_*"),
    *("FI_*", "UCX_*", "HSA_*", "TORCH_*", "PYTORCH_*"),
    "DISTROML_SAME_PATH",
)
"""Patterns of the variables that workers always inherit, to run and to compute the same results everywhere."""


class IsolationSettings(Struct, frozen=True, kw_only=True):
    """The settings with which a node isolates projects from each other."""

    users: dict[str, User]
    """The Unix user of each project."""
    variables: tuple[str, ...] = ()
    """Patterns of the variables that workers inherit in addition to ``USUAL_VARIABLES``."""
    hidden: tuple[str, ...] = ()
    """Paths of the node's credentials, which sandboxes hide."""

    @property
    def fingerprint(self) -> str:
        """A hash of the settings. An agent adopts only workers that were confined with the same fingerprint."""
        return hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()[:16]

    def passed_on(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Return the variables in ``environ`` that isolated workers inherit."""
        patterns = (*USUAL_VARIABLES, *self.variables)
        return {
            name: value
            for name, value in environ.items()
            if any(fnmatchcase(name, pattern) for pattern in patterns)
        }


def parse_users(text: str) -> dict[str, User]:
    """Parse ``PROJECT=USER[:GROUP],...`` into the user of each project.

    Raises:
        ConfigError: an entry is malformed, or names root or another project's user.
    """
    users: dict[str, User] = {}
    for entry in [item.strip() for item in text.split(",") if item.strip()] or [text]:
        project, _, name = (part.strip() for part in entry.partition("="))
        try:
            users[project] = _checked(project, name, users)
        except ValueError as error:
            raise ConfigError(
                f"project_users: '{entry}': {error}.", field="project_users"
            ) from None
    return users


def _checked(project: str, name: str, others: Mapping[str, User]) -> User:
    if not project or not name or not set(project).isdisjoint("*/ "):
        raise ValueError("write PROJECT=USER for each project, such as vision=61001,speech=61002")
    if project in others:
        raise ValueError("the project is named twice")
    user = find_user(name)
    if 0 in (user.uid, user.gid, *user.groups):
        raise ValueError("choose a user who is not root, nor in root's group")
    for other, other_user in others.items():
        if other_user.uid == user.uid:
            raise ValueError(f"'{other}' has that user already; give each project its own")
    return user
