"""Carries out ``--restore`` or ``--revive``, before the node starts and while it holds its directory. Blocking."""

from __future__ import annotations

from distroml.config.checked import NodeConfig
from distroml.errors import ConfigError
from distroml.node.endings import directory_errors
from distroml.node.restoring import restore
from distroml.node.reviving import revive
from distroml.node.stopped_log import stopped_log


def recover(config: NodeConfig) -> None:
    """Does nothing that was done before. A cluster that was once restored may be revived with both flags."""
    settings = config.settings
    if not (settings.restore or settings.revive):
        return
    with directory_errors(config):
        log = stopped_log(config)
        if log is None and settings.restore and settings.revive:
            raise ConfigError("restore and revive both found a cluster; set one.", field="revive")
        if settings.restore:
            restore(config, log)
        if settings.revive:
            revive(config, log)
