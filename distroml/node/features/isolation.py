"""Builds what keeps jobs apart from a node's settings, or refuses to start a node that could not do it."""

from __future__ import annotations

import os
from dataclasses import dataclass

from msgspec.structs import asdict

from distroml.common.host.isolation.sandbox import PRIVATE_UMASK
from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.config.database import key_file_of
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.workspace.isolation.checkpoints import CheckpointHandover
from distroml.runtime.workspace.isolation.files import FileHandover
from distroml.runtime.workspace.isolation.sandboxes import BLOBS, Sandboxes
from distroml.runtime.workspace.isolation.settings import IsolationSettings, parse_users


@dataclass(frozen=True)
class Isolation:
    """All None on a node whose workers run as its own user."""

    sandboxes: Sandboxes | None = None
    checkpoints: CheckpointHandover | None = None
    files: FileHandover | None = None


def isolate(config: NodeConfig) -> Isolation:
    """Close the node's files to the users of projects, if it has any.

    Raises:
        ConfigError: a setting is wrong, or the node lacks the privilege.
    """
    if not config.settings.project_users:
        if config.settings.worker_variables:
            raise ConfigError(
                "worker_variables needs --project-users: without it, workers get the node's variables anyway.",
                field="worker_variables",
            )
        return Isolation()
    sandboxes = Sandboxes(
        _settings(config), node=config.name, data_dir=config.data_dir, store_dir=config.store_dir
    )
    if problem := "it is not root" if os.geteuid() else sandboxes.problem():
        raise ConfigError(
            f"project_users: this node cannot run workers as other users: {problem}. Start it as root (in a container "
            "with CAP_SYS_ADMIN), from a Python that all users may read, with directories that no project's user owns.",
            field="project_users",
        )
    os.umask(PRIVATE_UMASK)  # for file:// stores, which are not hidden
    sandboxes.open()
    return Isolation(
        sandboxes,
        CheckpointHandover(sandboxes, Stores(config.store_dir, config.stores)),
        FileHandover(sandboxes, BlobDirectory(config.store_dir / BLOBS)),
    )


def _settings(config: NodeConfig) -> IsolationSettings:
    given = config.settings
    private = [value for name, value in asdict(given).items() if name.endswith(("_file", "_key"))]
    return IsolationSettings(
        users=parse_users(given.project_users),
        variables=tuple(given.worker_variables.replace(",", " ").split()),
        hidden=tuple(
            os.path.abspath(os.path.expanduser(path))
            for path in (*private, key_file_of(given), config.secrets_dir)
            if path
        ),
    )
