"""``distroml up`` and ``down``: start and stop a secured cluster over ssh."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter, validators

from distroml.cli.commands.cluster import print_nodes
from distroml.cli.commands.login import note, warn_of_variables
from distroml.cli.commands.storage import warn_of_only_copies
from distroml.cli.context import Context, Ctx, print_json
from distroml.client import AsyncClient
from distroml.client.login.credentials_file import Login
from distroml.common.text import documents
from distroml.common.text.decoding import Unreadable, decode
from distroml.deploy.ssh.connection import format_failures
from distroml.deploy.ssh.down import stop_nodes
from distroml.deploy.ssh.hosts_file import read_hosts
from distroml.deploy.ssh.plan import DEFAULT_NAME, down_command, with_options
from distroml.deploy.ssh.release import release_of
from distroml.deploy.ssh.saved import SavedCluster
from distroml.deploy.ssh.up import start_nodes, wait_until_ready
from distroml.errors import ConfigError, NotFound, Unavailable
from distroml.model.nodes.node import GONE
from distroml.security.bootstrap import locked
from distroml.security.certificates import require_extra

if TYPE_CHECKING:
    from distroml.client import types

POLL_S = 0.2


def up(
    hosts_file: Path,
    /,
    *,
    cluster: str = DEFAULT_NAME,
    install: str | None = None,
    torch_build: str | None = None,
    python: str | None = None,
    config: Path | None = None,
    voters: int | None = None,
    dir: str | None = None,
    peer_port: int | None = None,
    http_port: int | None = None,
    ssh_config: Path | None = None,
    wait: Annotated[int, Parameter(validator=validators.Number(gte=1, lte=86_400))] = 120,
    ctx: Ctx,
) -> int:
    """Start a node with TLS and tokens on each host, and log in.

    Run it again to start nodes that are down and to add hosts; it remembers the cluster's options.

    Args:
        hosts_file: one host per line: [USER@]HOST[:PORT] [slots=N] [name=NAME] [address=HOST].
        cluster: a name, if you have several clusters.
        install: a checkout or wheel of DistroML to install on the hosts, with extras as in '.[s3]'.
        torch_build: the torch that --install takes: cpu, cu126, cu130, rocm or an index URL; default: pip's.
        python: the interpreter on the hosts that has DistroML, or that --install builds on.
        config: TOML file with additional settings for all nodes.
        voters: how many of the first hosts vote; default: 1; 3 with three or more hosts; 5 with ten or more.
        dir: directory for data and logs on the hosts; default: ~/.local/state/distroml.
        peer_port: port for the links between nodes; default: 7101.
        http_port: port of the API; default: 8101.
        ssh_config: a file to use instead of ~/.ssh/config.
        wait: timeout for the nodes to become ready, in seconds.
    """
    require_extra()
    saved, hosts = _saved(cluster, ctx), read_hosts(hosts_file)
    names = [host.name for host in hosts]
    options = {
        "python": python,
        "torch_build": torch_build,
        "dir": dir,
        "peer_port": peer_port,
        "http_port": http_port,
        "ssh_config": os.path.abspath(ssh_config.expanduser()) if ssh_config else None,
        "settings": _settings(config) if config else None,
        "release": release_of(install) if install else None,
    }
    with locked(saved.directory):
        before = with_options(saved.read(), options)
        deployment, started = start_nodes(saved, before, hosts, voters=voters, note=note)
        login = asyncio.run(saved.log_in(deployment))
    wait_until_ready(deployment, names, wait)
    page = asyncio.run(_registered(saved, login, names, wait, ctx))
    if ctx.json:
        print_json(page | {"started": started, "urls": login.urls, "keys": str(saved.pki)})
    else:
        print_nodes(page)
        print(f"\nYou are logged in. Dashboard: {deployment.url(deployment.hosts[names[0]])}")
        print(f"ca.crt and admin-token are in {saved.pki}.")
    warn_of_variables(login)
    return 0


def down(
    *nodes: str, cluster: str = DEFAULT_NAME, delete: bool = False, force: bool = False, ctx: Ctx
) -> int:
    """Stop nodes that 'distroml up' has started. Their jobs and checkpoints are kept.

    Args:
        nodes: their names; default: all.
        cluster: the cluster name given to 'distroml up'.
        delete: also permanently delete their data and keys.
        force: with --delete: drop unreachable hosts from the saved host list.
    """
    if force and not delete:
        raise ConfigError("--force requires --delete.")
    saved = _saved(cluster, ctx)
    if cluster not in (known := saved.all_names()):
        others = f" Give --cluster with one of {', '.join(known)}." if known else ""
        raise NotFound(f"'distroml up' has started no cluster '{cluster}' from here.{others}")
    if delete and nodes:
        with contextlib.suppress(ConfigError, OSError):  # a cluster whose start failed has no keys
            asyncio.run(_warn_of_only_copies(saved, nodes))
    with locked(saved.directory):
        done, failures = stop_nodes(saved, nodes, delete=delete, force=force)
    states = {
        name: "deleted" if delete else "stopped" if ran else "not running"
        for name, ran in done.items()
    }
    ctx.show({"nodes": states, "failed": failures}, *(f"{name}: {states[name]}" for name in states))
    if failures and not force:
        raise Unavailable(
            "These nodes may still run. Try again, or drop a lost host with "
            f"'{down_command(cluster)} NODE --delete --force'.{format_failures(failures)}"
        )
    if failures:
        note(f"Dropped from the host list, but neither stopped nor deleted: {', '.join(failures)}.")
    return 0


async def _warn_of_only_copies(saved: SavedCluster, nodes: Sequence[str]) -> None:
    cluster = saved.read()
    if urls := [
        cluster.url(host) for host in cluster.hosts.values() if host.name in cluster.voters
    ]:
        token = saved.admin_token()
        async with AsyncClient(urls, token=token, ca_file=saved.pki / "ca.crt") as client:
            await asyncio.gather(*(warn_of_only_copies(client, node) for node in nodes))


def _saved(cluster: str, ctx: Context) -> SavedCluster:
    if ctx.url:
        raise ConfigError("'up' and 'down' take no --url; name the cluster with --cluster.")
    return SavedCluster(cluster)


def _settings(path: Path) -> dict[str, Any]:
    try:
        return documents.parse(decode(path.read_bytes()), "toml", may_be_empty=True)
    except (OSError, Unreadable) as error:
        raise ConfigError(f"--config {path}: {getattr(error, 'strerror', error)}") from None


async def _registered(
    saved: SavedCluster, login: Login, names: Sequence[str], wait_s: float, ctx: Context
) -> types.NodeList:
    """Wait until all named nodes have registered, and return the node list.

    A node reports that it is ready shortly before it registers.
    """
    deadline = time.monotonic() + wait_s
    token = None if login.renewal else login.token  # the client renews a saved token itself
    async with AsyncClient(
        login.urls, timeout_s=ctx.timeout_s, token=token, ca_file=saved.pki / "ca.crt"
    ) as client:
        while True:
            try:
                page = await client.nodes()
            except Unavailable as error:
                raise Unavailable(
                    "The cluster runs, but this machine cannot reach its API. Open that port, or "
                    f"forward it with 'ssh -L' and log in with the files in {saved.pki}.\n{error.detail}"
                ) from None
            alive = {node["name"] for node in page["nodes"] if node["status"] not in GONE}
            if not (missing := [name for name in names if name not in alive]):
                return page
            if time.monotonic() > deadline:
                raise Unavailable(f"{', '.join(missing)} did not join; see 'distroml nodes'.")
            await asyncio.sleep(POLL_S)
