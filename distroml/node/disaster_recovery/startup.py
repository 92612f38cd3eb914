"""Carries out ``--restore`` or ``--revive``, before the node starts and while it holds its directory. Blocking."""

from __future__ import annotations

from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.restoring import restore
from distroml.node.disaster_recovery.reviving import revive
from distroml.node.disaster_recovery.stopped_log import stopped_log
from distroml.node.exits import directory_errors


def recover(config: NodeConfig) -> None:
    """Does nothing that was done before. A cluster that was once restored may be revived with both flags."""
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
