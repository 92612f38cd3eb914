"""Which user each project has on this node, and what of the node its workers get."""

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
"""What programs need to run, and to compute the same as on other nodes."""


class IsolationSettings(Struct, frozen=True, kw_only=True):
    """How a node keeps jobs apart."""

    users: dict[str, User]
    """By project."""
    variables: tuple[str, ...] = ()
    """Patterns, beside the usual ones."""
    hidden: tuple[str, ...] = ()
    """The node's credentials, wherever they are."""

    @property
    def fingerprint(self) -> str:
        """Workers are adopted only by an agent that would have confined them alike."""
        return hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()[:16]

    def passed_on(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Those of the node's variables that workers get."""
        patterns = (*USUAL_VARIABLES, *self.variables)
        return {
            name: value
            for name, value in environ.items()
            if any(fnmatchcase(name, pattern) for pattern in patterns)
        }


def parse_users(text: str) -> dict[str, User]:
    """The users in ``PROJECT=USER[:GROUP],...``.

    Raises:
        ConfigError: an entry is wrong, or would keep nothing apart.
    """
    users: dict[str, User] = {}
    for entry in [one.strip() for one in text.split(",") if one.strip()] or [text]:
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
    for other, theirs in others.items():
        if theirs.uid == user.uid:
            raise ValueError(f"'{other}' has that user already; give each project its own")
    return user
