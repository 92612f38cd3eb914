"""Creates the credentials of a secured cluster: a CA, node certificates and an admin token.

The operation is idempotent, so a deployment can run it at every start and after an interruption.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from msgspec import Struct

from distroml.common.files import try_lock
from distroml.errors import ConfigError
from distroml.security import certificates, tokens
from distroml.security.certificates import CertificateFiles

LOCK_POLL_S: Final = 0.05
RENEW_BEFORE: Final = timedelta(days=90)


class ClusterFiles(Struct, frozen=True):
    """The paths of a cluster's credentials. The CA's key is omitted because no node needs it."""

    ca: Path
    admin_token: Path
    nodes: dict[str, CertificateFiles]


def bootstrap(
    directory: Path, nodes: Mapping[str, Sequence[str]], *, cluster: str = "distroml"
) -> ClusterFiles:
    """Create missing credentials, and renew node certificates that expire soon or omit a host.

    Args:
        nodes: for each node's name, the hosts at which clients reach its API.
        cluster: the nodes' ``--cluster-id``.

    Raises:
        ConfigError: a name or host is wrong, the CA is another cluster's, or a file cannot be used.
    """
    certificates.require_extra()
    hosts = {name: certificates.checked_hosts(node_hosts) for name, node_hosts in nodes.items()}
    pairs = {name: certificates.node_files(directory, name) for name in nodes}
    files = ClusterFiles(directory / "ca.crt", directory / "admin-token", pairs)
    with locked(directory):
        if not files.ca.exists():
            _make_authority(directory, cluster)
        if (ca_cluster := certificates.describe_file(files.ca).cluster) != cluster:
            raise ConfigError(
                f"{files.ca} is the CA of cluster '{ca_cluster}', not '{cluster}'; use another directory."
            )
        for name, pair in pairs.items():
            _ensure_node(files.ca, name, pair, hosts[name])
        if not files.admin_token.exists():
            token = f"{tokens.new_token()}\n".encode()
            certificates.write_new(files.admin_token, token, mode=0o600, force=False)
    return files


def _make_authority(directory: Path, cluster: str) -> None:
    if any(directory.glob("*.crt")):
        raise ConfigError(
            f"{directory} has certificates but no ca.crt; put it back, or use another directory."
        )
    # A key without any certificate is left from an interrupted call.
    certificates.make_authority(directory, cluster=cluster, days=certificates.CA_DAYS, force=True)


def _ensure_node(ca: Path, name: str, pair: CertificateFiles, hosts: list[str]) -> None:
    if pair.certificate.exists():
        old = certificates.describe_file(pair.certificate)
        if old.node != name:
            raise ConfigError(
                f"{pair.certificate} belongs to node '{old.node}'; give '{name}' another name."
            )
        lasts = old.valid_to > datetime.now(UTC) + RENEW_BEFORE
        if lasts and set(hosts) <= set(old.hosts) and certificates.belong_together(pair, ca):
            return
    certificates.make_node(ca.parent, name, hosts=hosts, days=certificates.NODE_DAYS, force=True)


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Create a private directory and hold an exclusive lock on it, if the file system supports locks."""
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        descriptor = os.open(directory / ".lock", os.O_RDWR | os.O_CREAT, 0o600)
    except OSError as error:
        raise ConfigError(f"{directory} cannot be written: {error.strerror}.") from None
    try:
        with contextlib.suppress(OSError):  # some network file systems have no locks
            while not try_lock(descriptor):
                time.sleep(LOCK_POLL_S)
        yield
    finally:
        os.close(descriptor)
