"""``distroml certs``: create and show the cluster's CA, node certificates and cluster keys.

These commands work on local files only and contact no node.
"""

from __future__ import annotations

from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import msgspec
from cyclopts import Parameter

from distroml.cli.context import Ctx, print_json, print_table, with_subcommands
from distroml.common.text.decoding import recoded
from distroml.errors import ConfigError
from distroml.security import certificates
from distroml.security.bootstrap import bootstrap
from distroml.security.credentials import key_id, load_cluster_keys, new_key, node_uri, read_public

certs = with_subcommands("certs")

Dir = Annotated[Path, Parameter(name="--dir")]
Host = Annotated[list[str] | None, Parameter(name="--host")]


@certs.command(sort_key=0)
def init(
    *,
    dir: Dir,
    cluster: str = "distroml",
    days: int = certificates.CA_DAYS,
    force: bool = False,
    ctx: Ctx,
) -> int:
    """Create the cluster's certificate authority (CA).

    Args:
        dir: output directory for ca.crt and ca.key; keep ca.key on one secure machine.
        cluster: the nodes' --cluster-id.
        days: how long the CA is valid.
        force: replace an existing CA; all node certificates must then be reissued.
    """
    files = certificates.make_authority(dir, cluster=cluster, days=days, force=force)
    _print_created(
        ctx.json, files, f"CA of cluster '{cluster}'", "Give ca.crt to every node as --tls-ca"
    )
    return 0


@certs.command(sort_key=1)
def node(
    name: str,
    /,
    *,
    dir: Dir,
    host: Host = None,
    days: int = certificates.NODE_DAYS,
    force: bool = False,
    ctx: Ctx,
) -> int:
    """Create a node's certificate, signed by the CA in --dir.

    Args:
        name: the node's name, as in --peers.
        dir: the directory with ca.crt and ca.key.
        host: name or address at which clients reach the node's API; may be repeated. Default: those of the
            certificate that --force replaces, else localhost.
        days: how long the certificate is valid (never longer than the CA).
        force: replace an existing certificate and key of this node.
    """
    files, description = certificates.make_node(dir, name, hosts=host or (), days=days, force=force)
    what = f"certificate of {node_uri(description.cluster or '', name)}, valid to {description.valid_to:%Y-%m-%d}"
    _print_created(
        ctx.json,
        files,
        what,
        "Give both to this node only, as --tls-cert and --tls-key.\n"
        f"With --https, clients can reach it as {', '.join(description.hosts)} (see --host)",
    )
    return 0


@certs.command(sort_key=2)
def cluster(*nodes: str, dir: Dir, host: Host = None, cluster: str = "distroml", ctx: Ctx) -> int:
    """Create a CA, node certificates and an admin token; existing files are kept.

    Args:
        nodes: each as NAME=HOST,HOST,... with the hosts at which clients reach it, or as NAME if that is its host.
        dir: output directory for ca.crt, ca.key, NAME.crt, NAME.key and admin-token.
        host: an additional host for all nodes, such as a load balancer; may be repeated.
        cluster: the nodes' --cluster-id.
    """
    if not nodes:
        raise ConfigError("name the nodes, as in 'distroml certs cluster --dir pki gpu-a gpu-b'.")
    hosts: dict[str, list[str]] = {}
    for entry in nodes:
        name, _, node_hosts = entry.partition("=")
        hosts.setdefault(name, []).extend([*(node_hosts or name).split(","), *(host or ())])
    files = bootstrap(dir, hosts, cluster=cluster)
    if ctx.json:
        print_json(msgspec.to_builtins(files, enc_hook=str))
    else:
        print(f"{dir} has a CA, an admin token and certificates for {', '.join(hosts)}.")
        print("Give each node ca.crt, admin-token and its own two files. Keep ca.key private.")
    return 0


@certs.command(sort_key=3)
def key(*, out: Path, force: bool = False, ctx: Ctx) -> int:
    """Generate a random cluster key, which authenticates nodes that have no certificates.

    Args:
        out: file to write, readable by you only; copy it to every node.
        force: replace an existing file.
    """
    certificates.write_new(out, new_key().encode(), mode=0o600, force=force)
    (cluster_key,) = load_cluster_keys(out, field="out").all
    if ctx.json:
        print_json({"file": str(out), "key_id": key_id(cluster_key)})
    else:
        print(f"Wrote {out}: cluster key {key_id(cluster_key)}.")
        print("Give it to every node as --cluster-key-file, over a secure channel.")
    return 0


@certs.command(sort_key=4)
def show(file: Path, /, *, ctx: Ctx) -> int:
    """Describe a certificate or cluster key file, without printing secrets.

    Args:
        file: a certificate (PEM) or a cluster key file.
    """
    content = recoded(read_public(file, what="file", field="file"))
    if b"-----BEGIN CERTIFICATE" in content:
        description = certificates.describe(content, file)
        document, rows = msgspec.to_builtins(description), _certificate_rows(description)
    elif b"-----BEGIN" in content:
        raise ConfigError(
            f"{file} is a private key, not a certificate; show its .crt.", field="file"
        )
    else:
        ids = [key_id(cluster_key) for cluster_key in load_cluster_keys(file, field="file").all]
        document = {"keys": ids}
        rows = [
            (f"key {number}", identifier, "in use" if number == 1 else "accepted")
            for number, identifier in enumerate(ids, 1)
        ]
    if ctx.json:
        print_json(document)
    else:
        print_table(("WHAT", "VALUE", "NOTE"), rows, empty="")
    return 0


def _certificate_rows(description: certificates.Description) -> list[tuple[str, str, str]]:
    days_left = (description.valid_to - datetime.now(UTC)).days
    return [
        ("kind", "authority" if description.authority else "node certificate", ""),
        (
            "cluster",
            description.cluster or "",
            "" if description.cluster else "not made for DistroML links",
        ),
        ("node", description.node or "", ""),
        ("hosts", ", ".join(description.hosts), ""),
        ("issuer", description.issuer, ""),
        ("valid from", f"{description.valid_from:%Y-%m-%d %H:%M} UTC", ""),
        (
            "valid to",
            f"{description.valid_to:%Y-%m-%d %H:%M} UTC",
            "EXPIRED" if days_left < 0 else f"{days_left} days left",
        ),
        ("sha256", description.sha256, ""),
    ]


def _print_created(
    as_json: bool, files: certificates.CertificateFiles, what: str, next_step: str
) -> None:
    if as_json:
        print_json({"certificate": str(files.certificate), "private_key": str(files.private_key)})
        return
    print(f"Wrote {files.certificate} and {files.private_key}: {what}.")
    print(f"{next_step}.")
