"""The steps of ``distroml up``: check all hosts, then start the nodes that are not running.

Running it again completes an interrupted run.
"""

from __future__ import annotations

import inspect
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

from msgspec.structs import asdict, replace

from distroml.deploy import torch_build
from distroml.deploy.ssh import plan
from distroml.deploy.ssh.connection import (
    CALL_TIMEOUT_S,
    address_of,
    call,
    format_failures,
    on_each,
)
from distroml.deploy.ssh.hosts_file import Host
from distroml.deploy.ssh.plan import Cluster, down_command
from distroml.deploy.ssh.saved import SavedCluster
from distroml.errors import ConfigError, Unavailable
from distroml.security.bootstrap import bootstrap
from distroml.security.certificates import LOCAL_HOSTS

_T = TypeVar("_T")

INSTALL_TIMEOUT_S: Final = 3600


def start_nodes(
    saved: SavedCluster,
    before: Cluster,
    hosts: Sequence[Host],
    *,
    voters: int | None,
    note: Callable[[str], None],
) -> tuple[Cluster, list[str]]:
    """Check the hosts, install the release if there is one, and start the nodes that are down.

    ``before`` is the cluster's configuration before ``hosts`` are added. Return the updated cluster and the names of
    the nodes that were started.

    Raises:
        ConfigError: a host did not pass its checks; no node was started.
        Unavailable: a node could not be started after the checks.
    """
    addresses = _on_all(hosts, lambda host: host.address or address_of(before, host))
    hosts = [replace(host, address=addresses[host.name]) for host in hosts]
    cluster = plan.with_hosts(before, hosts, voters)
    note("Checking the hosts ...")
    facts = _on_all(hosts, lambda host: _survey(cluster, host, hosts, saved.authority()))
    _refuse(_conflicts(before, hosts, facts))
    if cluster.release:
        note(f"Installing {cluster.release.file_name} where it is missing ...")
    setups = _setups(saved, cluster, hosts)
    current = _on_all(hosts, lambda host: call(cluster, host, "check", **setups[host.name]))

    saved.write(cluster)  # first, or a node could run that 'down' does not know of
    down = [host for host in hosts if not facts[host.name]["running"]]
    started, failures = on_each(
        down, lambda host: call(cluster, host, "start", **setups[host.name])
    )
    if failures:
        raise Unavailable(
            f"Not all nodes were started; fix this and try again.{format_failures(failures)}"
        )
    note(f"Started {', '.join(started)}." if started else "All nodes are running already.")
    if old := [name for name in current if not current[name] and name not in started]:
        note(
            f"Still running with earlier settings, certificate or version: {', '.join(old)}. "
            f"Restart one at a time: '{down_command(cluster.name)} NODE', then this command again."
        )
    if absent := [name for name in cluster.hosts if name not in facts]:
        note(f"Not in the hosts file, and left alone: {', '.join(absent)}.")
    return cluster, list(started)


def wait_until_ready(cluster: Cluster, names: Sequence[str], wait_s: float) -> None:
    """Wait until the named nodes are ready, or raise Unavailable.

    Each host polls its own node, since it can diagnose a failure locally.
    """
    deadline = time.monotonic() + wait_s

    def wait(host: Host) -> None:
        call(
            cluster,
            host,
            "wait",
            timeout_s=wait_s + CALL_TIMEOUT_S,
            listen=plan.wildcard(host),
            port=cluster.http_port,
            voters=[
                (at, cluster.peer_port) for name, at in cluster.voters.items() if name in names
            ],
            wait_s=deadline - time.monotonic(),
        )

    _, failures = on_each((cluster.hosts[name] for name in names), wait)
    if failures:
        raise Unavailable(
            f"Not all nodes are ready; '{down_command(cluster.name)}' stops those that run.{format_failures(failures)}"
        )


def _survey(cluster: Cluster, host: Host, hosts: Sequence[Host], authority: str) -> Any:
    votes = host.name in cluster.voters
    return call(
        cluster,
        host,
        "survey",
        authority=authority,
        listen=plan.wildcard(host),
        ports={"--peer-port": cluster.peer_port, "--http-port": cluster.http_port},
        addresses=[other.address for other in hosts if votes or other.name in cluster.voters],
    )


def _conflicts(before: Cluster, hosts: Sequence[Host], facts: Mapping[str, Any]) -> dict[str, str]:
    """Return an error message, by node name, for each host that conflicts with the saved cluster ``before``.

    Conflicts are two nodes on one machine, one node on two machines, and a voter whose address changes while nodes are
    running. ``facts`` holds each host's result of ``on_host.Node.survey``.
    """
    failures = {}
    machines: dict[str, str] = {}
    running = any(survey["running"] for survey in facts.values())
    for host in hosts:
        name, was = host.name, before.hosts.get(host.name, host)
        if (first := machines.setdefault(facts[name]["machine"], name)) != name:
            failures[name] = f"it is the same machine as {first}. Keep one of the two lines."
        elif replace(was, slots=host.slots) != host and not facts[name]["known"]:
            failures[name] = (
                f"this node may still run at {was.address}. First run '{down_command(before.name)} {name} "
                "--delete', with --force if that host is lost."
            )
        elif running and before.voters.get(name, host.address) != host.address:
            failures[name] = (
                f"running nodes know this voter as {before.voters[name]}. To change that, first "
                f"stop them with '{down_command(before.name)}'."
            )
    return failures


def _setups(
    saved: SavedCluster, cluster: Cluster, hosts: Sequence[Host]
) -> dict[str, dict[str, Any]]:
    """Prepare each node's interpreter, settings and credential files, and return them by name."""
    pythons = _on_all(hosts, lambda host: _python(cluster, host))
    reached_as = {host.name: [host.address, *LOCAL_HOSTS] for host in hosts}
    keys = bootstrap(saved.pki, reached_as, cluster=cluster.name)
    setups = {}
    for host in hosts:
        files = {
            "tls_ca": saved.authority(),
            "tls_cert": keys.nodes[host.name].certificate.read_text(),
            "tls_key": keys.nodes[host.name].private_key.read_text(),
        }
        if host.name in cluster.voters:
            files["admin_token_file"] = keys.admin_token.read_text()
        settings = plan.settings_of(cluster, host)
        setups[host.name] = {"python": pythons[host.name], "settings": settings, "files": files}
    return setups


def _python(cluster: Cluster, host: Host) -> Any:
    if cluster.release:
        return call(
            cluster,
            host,
            "install",
            timeout_s=INSTALL_TIMEOUT_S,
            torch_build=cluster.torch_build,
            torch_installer=inspect.getsource(torch_build),
            **asdict(cluster.release),
        )
    # Hosts that share our home directory also have our interpreter. A path outside it could belong to another user on
    # the remote host.
    own = [sys.executable] if Path(sys.executable).is_relative_to(Path.home()) else []
    return call(cluster, host, "find_python", guesses=None if cluster.python else own)


def _on_all(hosts: Sequence[Host], check: Callable[[Host], _T]) -> dict[str, _T]:
    results, failures = on_each(hosts, check)
    _refuse(failures)
    return results


def _refuse(failures: Mapping[str, str]) -> None:
    if failures:
        raise ConfigError(
            f"No node was started. Fix these hosts, or take them out of the file:{format_failures(failures)}"
        )
