"""Sets up job isolation from a node's settings, and refuses to start if it cannot be enforced."""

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
    """The components that isolate jobs. All are None if workers run as the node's own user."""

    sandboxes: Sandboxes | None = None
    checkpoints: CheckpointHandover | None = None
    files: FileHandover | None = None


def isolate(config: NodeConfig) -> Isolation:
    """Set up per-project sandboxes and make the node's files private, if ``project_users`` is set.

    Raises:
        ConfigError: a setting is invalid, or the node is not privileged enough to run workers as other users.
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
    """Once GPUs are discovered, test NVML in a one-GPU sandbox and warn if NCCL would fail there.

    This is only a warning, since jobs that use all GPUs or no NCCL still work. Exposing the other GPUs would break
    isolation.
    """
    queried = asyncio.Event()
    discovery.listeners.append(queried.set)
    try:
        while not discovery.devices:
            await queried.wait()
            queried.clear()
    finally:
        discovery.listeners.remove(queried.set)
    if (gpu := next((device for device in discovery.devices if not device.mig), None)) is None:
        return  # MIG instances have no device files of their own to hide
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
    settings = config.settings
    private = [
        value for name, value in asdict(settings).items() if name.endswith(("_file", "_key"))
    ]
    return IsolationSettings(
        users=parse_users(settings.project_users),
        variables=tuple(settings.worker_variables.replace(",", " ").split()),
        hidden=tuple(
            os.path.abspath(os.path.expanduser(path))
            for path in (*private, key_file_of(settings), config.secrets_dir)
            if path
        ),
    )
