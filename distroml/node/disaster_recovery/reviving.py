"""The implementation of ``--revive CODE``, which recovers a cluster that lost its majority.

The surviving node becomes the only voter of a new cluster timeline. The code contains the date and the last position of
this node's log, so the operator must first have seen what may be missing. A flag left in the settings never revives
again, even on an old copy of the directory. The functions here do blocking I/O.
"""

from __future__ import annotations

import logging
import socket
import sys
import time
from datetime import UTC, datetime

from distroml.common.text.quantities import counted
from distroml.consensus.transport.peers import Address
from distroml.errors import ConfigError
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.founding import (
    create_cluster_from_state,
    format_utc,
    missing_file_warnings,
    undone_since,
)
from distroml.node.disaster_recovery.stopped_log import StoppedLog

SHOW = "show"
DAY_S = 24 * 3600.0
CONNECT_S = 2.0

_log = logging.getLogger("distroml.node")


def revive(config: NodeConfig, log: StoppedLog | None) -> None:
    """Revive the cluster from this node's log, unless that was already done with the same code.

    With ``--revive show``, print a summary and the code, and exit. Raise ConfigError if there is no log, the code is
    wrong, or the cluster may still have a majority. Raise OSError on I/O errors.
    """
    code, now = config.settings.revive, time.time()
    request = f"--revive {code}"
    if log is None:
        raise _refused(
            f"data_dir {config.data_dir} has no log, so no cluster can be revived from it. Leave out --revive."
        )
    if (earlier := log.refounding(request)) is not None:
        _log.info("the cluster was revived on %s, and is not revived again", format_utc(earlier.at))
        return
    offer = f"To revive the cluster from this node, start it with --revive {_code(log, now)}"
    if code == SHOW:
        lines = (
            *_described(config, log),
            undone_since(log.last_at),
            *missing_file_warnings(config, log.state),
        )
        print(*lines, offer, sep="\n")
        sys.exit(0)
    if code not in (_code(log, now), _code(log, now - DAY_S)):
        raise _refused(
            f"revive '{code}' is not the code of this log and this day, so nothing was done. Leave out --revive to "
            f"start as usual; --revive {SHOW} shows what this node has, and prints the code."
        )
    _check_no_majority(config, log)
    for line in _described(config, log):
        _log.warning("%s", line)
    create_cluster_from_state(
        config,
        log.state,
        request=request,
        reason=f"the cluster was revived from node {config.name}",
        as_of=log.last_at,
        term=log.last_term,
        timeline=log.timeline,
        revived=True,
    )


def _code(log: StoppedLog, at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y%m%d}-{log.last_term}-{log.last_index}"


def _described(config: NodeConfig, log: StoppedLog) -> list[str]:
    others = ", ".join(name for name in log.voters if name != config.name) or "none"
    lines = [
        f"The log of node {config.name} ends in term {log.last_term} at index {log.last_index}, on "
        f"{format_utc(log.last_at)}. It has {counted(len(log.state.jobs), 'job')}.",
        f"Later writes that were acknowledged may be on the other voters, which will be fenced: {others}.",
    ]
    if log.unconfirmed:
        lines.append(
            f"Not known to be committed: its last {counted(log.unconfirmed, 'command')}. All are kept, so a "
            "write that got no response may take effect."
        )
    if log.fenced:
        lines.append(
            "This node was fenced: the cluster has continued without this log. Revive from it only if all nodes "
            "of that cluster are lost, since they would be fenced in turn."
        )
    return lines


def _check_no_majority(config: NodeConfig, log: StoppedLog) -> None:
    others = {name: at for name, at in log.addresses.items() if name != config.name}
    running = [name for name, at in others.items() if name in log.voters and _listens(at)]
    if running and 2 * (len(running) + (config.name in log.voters)) > len(log.voters):
        raise _refused(
            f"The cluster may have a majority: it is not revived while these voters run: {', '.join(running)}. "
            "Leave out --revive, or stop them first."
        )


def _listens(address: Address) -> bool:
    try:
        socket.create_connection((address.host, address.port), CONNECT_S).close()
    except OSError:
        return False
    return True


def _refused(why: str) -> ConfigError:
    return ConfigError(why, field="revive")
