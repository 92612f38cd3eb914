"""Builds what keeps jobs apart from a node's settings, or refuses to start a node that could not do it."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import asdict

from distroml.common.host.isolation.sandbox import PRIVATE_UMASK
from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.config.database import key_file_of
from distroml.runtime.accelerators.discovery import GpuDiscovery
from distroml.runtime.accelerators.health.probing import Result, Stage
from distroml.runtime.accelerators.health.sandbox_trial import try_nvml
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.opening import Stores
from distroml.runtime.workspace.isolation.checkpoints import CheckpointHandover
from distroml.runtime.workspace.isolation.files import FileHandover
from distroml.runtime.workspace.isolation.sandboxes import BLOBS, Sandboxes
from distroml.runtime.workspace.isolation.settings import IsolationSettings, parse_users

_log = logging.getLogger("distroml.node")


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


async def warn_if_sandboxes_break_nccl(
    sandboxes: Sandboxes, discovery: GpuDiscovery, environ: Mapping[str, str]
) -> None:
    """Try NVML in a sandbox with one GPU, as soon as the node knows of any, and log what is wrong.

    It only warns: jobs on all GPUs or without NCCL still work, and to open the other GPUs would end their isolation.
    """
    queried = asyncio.Event()
    discovery.listeners.append(queried.set)
    try:
        while not discovery.devices:
            await queried.wait()
            queried.clear()
    finally:
        discovery.listeners.remove(queried.set)
    if (gpu := next((one for one in discovery.devices if not one.mig), None)) is None:
        return  # MIG instances have no device files to close
    try:
        with sandboxes.trial_with_gpu(gpu.uuid) as sandbox:
            result = await try_nvml(sandbox, sandboxes.settings.passed_on(environ))
    except OSError as error:
        result = Result(Stage.UNABLE, str(error))
    if result.stage is Stage.FAILED:
        sandboxes.hiding_breaks_nccl = True
        _log.warning(
            "NCCL will not start in isolated jobs that have only some of this host's GPUs: the driver's NVML also counts "
            "the GPUs that a job may not open. Give such jobs all GPUs of the host, or run them on nodes without --project-users"
        )
    elif result.stage is Stage.UNABLE:
        _log.warning("whether NCCL starts in isolated jobs could not be checked: %s", result.detail)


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
