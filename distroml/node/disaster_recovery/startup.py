"""Runs ``--restore`` or ``--revive`` after the data directory is locked and before the node starts."""

from __future__ import annotations

from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.restoring import restore
from distroml.node.disaster_recovery.reviving import revive
from distroml.node.disaster_recovery.stopped_log import stopped_log
from distroml.node.exits import directory_errors


def recover(config: NodeConfig) -> None:
    """Restore or revive the cluster if the settings request it. Blocking and idempotent.

    Both flags may be set to revive a cluster that was restored earlier.
    """
    settings = config.settings
    if not (settings.restore or settings.revive):
        return
    with directory_errors(config):
        log = stopped_log(config)
        if log is None and settings.restore and settings.revive:
            raise ConfigError("restore and revive both create a cluster; set one.", field="revive")
        if settings.restore:
            restore(config, log)
        if settings.revive:
            revive(config, log)
