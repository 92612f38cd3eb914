"""Pure planning for ``distroml up``: the choice of voters, and each node's settings."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.deploy import torch_build
from distroml.deploy.ssh.hosts_file import Host
from distroml.deploy.ssh.release import Release
from distroml.errors import ConfigError
from distroml.security.trust import is_loopback

DEFAULT_NAME: Final = "default"
FIVE_VOTERS_FROM_HOSTS: Final = 10
_FIXED: Final = ("dir", "peer_port", "http_port")
_OWN_SETTINGS: Final = frozenset(
    {"name", "cluster_id", "peers", "join", "listen", "advertise", "http", "http_url", "data_dir"}
    | {"tls_ca", "tls_cert", "tls_key", "https", "https_cert", "https_key"}
    | {"auth", "admin_token_file", "insecure"}
)


class Cluster(Struct, frozen=True, kw_only=True):
    """The configuration of an ssh cluster, accumulated over all runs of ``distroml up``."""

    name: str
    hosts: dict[str, Host] = {}
    """Every host on which a node may exist, keyed by node name."""
    voters: dict[str, str] = {}
    """The voters' addresses by name. The names never change, even when a host is deleted."""
    dir: str = "~/.local/state/distroml"
    peer_port: int = 7101
    http_port: int = 8101
    python: str = ""
    ssh_config: str = ""
    settings: dict[str, Any] = {}
    release: Release | None = None
    torch_build: str = ""

    def url(self, host: Host) -> str:
        """Return the API URL of the node on ``host``."""
        return f"https://{_at(host.address, self.http_port)}"


def down_command(cluster: str) -> str:
    """Return the command line that stops exactly this cluster, for use in messages."""
    return "distroml down" + ("" if cluster == DEFAULT_NAME else f" --cluster {cluster}")


def with_options(cluster: Cluster, options: Mapping[str, Any]) -> Cluster:
    """Return ``cluster`` updated with the options that are not None.

    Raise ConfigError if an option is invalid or cannot change after the cluster's creation.
    """
    new = replace(cluster, **{key: value for key, value in options.items() if value is not None})
    for field in _FIXED if cluster.voters else ():
        if getattr(new, field) != (was := getattr(cluster, field)):
            raise _fixed(cluster, f"--{field.replace('_', '-')} {was}")
    if len({port for port in (new.peer_port, new.http_port) if 0 < port < 65536}) != 2:
        raise ConfigError("--peer-port and --http-port must be two ports from 1 to 65535.")
    if taken := sorted(_OWN_SETTINGS.intersection(new.settings)):
        raise ConfigError(f"Remove {', '.join(taken)} from --config: 'distroml up' decides that.")
    for key, value in new.settings.items():
        if not isinstance(value, str | int | float):
            raise ConfigError(f"--config: {key} must be a string, a number, true or false.")
    if new.torch_build:
        _check_torch_build(new)
    return new


def _check_torch_build(cluster: Cluster) -> None:
    if cluster.release is None:
        raise ConfigError("--torch-build needs --install; without it, hosts keep their own torch.")
    try:
        torch_build.parse(cluster.torch_build)
        torch_build.pinned_version(cluster.release.constraints)
    except torch_build.BuildError as error:
        raise ConfigError(f"--torch-build: {error}") from None


def with_hosts(cluster: Cluster, hosts: Sequence[Host], voters: int | None) -> Cluster:
    """Return ``cluster`` with ``hosts`` added or updated.

    The first hosts of a new cluster become voters. All others, including later ones, are learners.

    Raises:
        ConfigError: these hosts cannot make a working cluster.
    """
    by_name = {host.name: host for host in hosts}
    names = list(cluster.voters) or list(by_name)[: _voter_count(len(hosts), voters)]
    if voters not in (None, len(names)):
        raise _fixed(cluster, f"--voters {len(names)}")
    if 2 * len(by_name.keys() & names) <= len(names):
        raise ConfigError(
            f"The voters of cluster '{cluster.name}' are {', '.join(names)}, and the hosts file must "
            "have most of them. For another cluster, give --cluster NAME."
        )
    for host in hosts:
        if len(hosts) > 1 and is_loopback(host.address):
            raise ConfigError(
                f"{host.name}: the other hosts cannot reach it as {host.address}; add address=HOST to its line."
            )
    at = {
        name: by_name[name].address if name in by_name else cluster.voters[name] for name in names
    }
    return replace(cluster, hosts=cluster.hosts | by_name, voters=at)


def settings_of(cluster: Cluster, host: Host) -> dict[str, Any]:
    """Return a node's settings, except for file paths, which are filled in on its host."""
    voters = ",".join(f"{name}={_at(at, cluster.peer_port)}" for name, at in cluster.voters.items())
    settings = cluster.settings | {
        "name": host.name,
        "cluster_id": cluster.name,
        "listen": _at(wildcard(host), cluster.peer_port),
        "http": _at(wildcard(host), cluster.http_port),
        "http_url": cluster.url(host),
        "https": True,
        "auth": True,
    }
    if host.slots is not None:
        settings["slots"] = host.slots
    if host.name in cluster.voters:
        return settings | {"peers": voters}
    return settings | {"join": voters, "advertise": _at(host.address, cluster.peer_port)}


def wildcard(host: Host) -> str:
    """Return the IPv4 or IPv6 wildcard address for a node to listen on.

    The node cannot bind its advertised address, which may belong to a gateway.
    """
    return "::" if ":" in host.address else "0.0.0.0"


def _voter_count(hosts: int, wanted: int | None) -> int:
    if wanted is None:
        return 5 if hosts >= FIVE_VOTERS_FROM_HOSTS else 3 if hosts >= 3 else 1
    if wanted not in (1, 3, 5, 7) or wanted > hosts:
        raise ConfigError(f"--voters must be 1, 3, 5 or 7, and at most {hosts} with these hosts.")
    return wanted


def _fixed(cluster: Cluster, option: str) -> ConfigError:
    return ConfigError(
        f"Cluster '{cluster.name}' was created with {option}, which cannot change. For another "
        "cluster, give --cluster NAME."
    )


def _at(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
