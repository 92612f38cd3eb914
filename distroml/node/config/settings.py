"""The settings of a node.

``NodeSettings`` is the single table: each field is at once a flag (``--node-timeout-ms``), a variable
(``DISTROML_NODE_TIMEOUT_MS``) and a TOML key (``node_timeout_ms``), with its default, unit and help text.
``sources`` reads them; what the values mean together is up to ``checked``.
"""

from __future__ import annotations

import argparse
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

ENV_PREFIX = "DISTROML_"
OTHER_VARIABLES = frozenset(
    {
        "DISTROML_CONFIG",
        "DISTROML_URL",
        "DISTROML_PROJECT",
        "DISTROML_TOKEN",
        "DISTROML_TOKEN_FILE",
        "DISTROML_CA_FILE",
        "DISTROML_ALLOW_HTTP",
        "DISTROML_CREDENTIALS_FILE",
        "DISTROML_CACHE_DIR",
        "DISTROML_CACHE_BYTES",
        "DISTROML_UNPACKED_BYTES",
        "DISTROML_SAME_PATH",
    }
)
"""Variables with our prefix that are not settings: the settings file, what the command line
talks to, and as whom, the cache and memory of programs that read datasets, and what scripts inherit."""


class NodeSettings(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What may be set for ``distroml-node``; every field has a default."""

    name: Annotated[
        str,
        Meta(
            description="name of this node (default: its own address in --peers, or as its data directory says, or the host)"
        ),
    ] = ""
    peers: Annotated[
        str,
        Meta(
            description="all voters, the same list on each node: a=host:port,b=host:port,... or, with "
            "--listen, host:port,...; empty: a complete one-node cluster"
        ),
    ] = ""
    join: Annotated[
        str,
        Meta(
            description="instead of --peers: the voters, in the same notation; this node follows them as a "
            "learner: it serves and runs workers, but never votes"
        ),
    ] = ""
    listen: Annotated[
        str,
        Meta(
            description="host:port for the other nodes (default: this node's own entry in --peers; "
            "needed with --join)"
        ),
    ] = ""
    advertise: Annotated[
        str,
        Meta(
            description="host:port at which the voters reach this learner (default: --listen; needed where "
            "that is a wildcard)"
        ),
    ] = ""
    http: Annotated[str, Meta(description="host:port of the API and dashboard")] = "127.0.0.1:8101"
    http_url: Annotated[
        str, Meta(description="URL at which clients reach this node (default: from --http)")
    ] = ""
    allowed_hosts: Annotated[
        str,
        Meta(
            description="more names under which clients may reach this node, such as that of a load balancer: "
            "lb.example,...; '*' allows any. localhost, IP addresses and the hosts in nodes' URLs are always allowed"
        ),
    ] = ""
    token_rate_limit: Annotated[
        int, Meta(ge=0, le=1_000_000, description="requests a second with one token; 0: no limit")
    ] = 2000
    address_rate_limit: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000_000,
            description="requests a second from one address; 0: no limit (default: 4000 with accounts, else 0)",
        ),
    ] = -1
    trusted_proxies: Annotated[
        str,
        Meta(
            description="addresses or networks of proxies whose X-Forwarded-For is believed: 10.0.0.5,10.1.0.0/16"
        ),
    ] = ""
    data_dir: Annotated[
        str,
        Meta(
            description="this node's own directory: log, snapshots, history (default: ~/.distroml/NAME)"
        ),
    ] = ""
    store_dir: Annotated[
        str,
        Meta(
            description="this node's own part of the checkpoint store 'local', whose files are kept on "
            "several nodes (default: store in --data-dir)"
        ),
    ] = ""
    data_cache_dir: Annotated[
        str,
        Meta(
            description="where this node keeps what its jobs read of datasets in buckets, best a local SSD "
            "(default: --data-dir)"
        ),
    ] = ""
    data_cache_bytes: Annotated[
        int,
        Meta(
            ge=1,
            le=2**62,
            description="most bytes that it keeps there (default: a fifth of that file system, at least 2 GiB)",
        ),
    ] = -1
    s3_endpoint: Annotated[
        str,
        Meta(
            description="URL of the server for s3:// stores whose URL names none (default: AWS, or what "
            "AWS_ENDPOINT_URL_S3 says)"
        ),
    ] = ""
    s3_region: Annotated[
        str,
        Meta(
            description="region for s3:// stores whose URL names none (default: as AWS_REGION says)"
        ),
    ] = ""
    s3_profile: Annotated[
        str, Meta(description="profile of the AWS files to take credentials from, for s3:// stores")
    ] = ""
    s3_credentials_file: Annotated[
        str,
        Meta(
            description="file with credentials for s3:// stores, as ~/.aws/credentials, mode 0600 (default: AWS "
            "variables, files, container or instance)"
        ),
    ] = ""
    secrets_dir: Annotated[
        str,
        Meta(
            description="directory with one file for each secret that jobs may name, such as /run/secrets (default: secrets in "
            "--data-dir); a variable DISTROML_SECRET_NAME is a secret too"
        ),
    ] = ""
    project_users: Annotated[
        str,
        Meta(
            description="keep jobs apart: the Unix user of each project whose workers may run here, as "
            "PROJECT=USER[:GROUP],... with names or numbers; needs root (default: all run as the node's user)"
        ),
    ] = ""
    worker_variables: Annotated[
        str,
        Meta(
            description="with --project-users: more of the node's variables that all workers get, such as "
            "HTTPS_PROXY,PIP_*"
        ),
    ] = ""
    slots: Annotated[
        int, Meta(ge=0, le=1024, description="workers that may run here; 0: vote and serve only")
    ] = -1
    labels: Annotated[
        str | dict[str, str | bool | int],
        Meta(
            description="what kind of node this is, for the node_selector of jobs: NAME=VALUE,...; in the file also a table"
        ),
    ] = ""
    worker_threads: Annotated[
        int, Meta(ge=1, le=256, description="torch threads of each worker")
    ] = 1
    cluster_id: Annotated[str, Meta(description="nodes of another cluster id are refused")] = (
        "distroml"
    )
    restore: Annotated[
        str,
        Meta(
            description="found a cluster from this backup, with this node as its only voter; a restart does not do it again"
        ),
    ] = ""
    revive: Annotated[
        str,
        Meta(
            description="revive a cluster that has lost its majority from this node: 'show' says what may be missing, and "
            "prints the code to give here"
        ),
    ] = ""
    election_timeout_ms: Annotated[
        int,
        Meta(
            ge=50,
            le=60_000,
            description="shortest silence of the leader before an election, ms; the longest is twice this",
        ),
    ] = 300
    heartbeat_ms: Annotated[
        int, Meta(ge=10, le=10_000, description="interval of the leader's heartbeats, ms")
    ] = 60
    snapshot_entries: Annotated[
        int, Meta(ge=100, le=10_000_000, description="log entries between snapshots")
    ] = 10_000
    report_interval_ms: Annotated[
        int, Meta(ge=20, le=10_000, description="interval of an agent's reports, ms")
    ] = 200
    node_timeout_ms: Annotated[
        int,
        Meta(ge=200, le=600_000, description="silence after which a connected node is lost, ms"),
    ] = 3000
    start_timeout_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=3_600_000,
            description="time in which all ranks of a generation must train, ms",
        ),
    ] = 120_000
    checkpoint_wait_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=1_800_000,
            description="how long a run waits for nodes that may have its newest checkpoint before it takes an older one, ms",
        ),
    ] = 600_000
    stopped_grace_ms: Annotated[
        int,
        Meta(
            ge=100,
            le=3_600_000,
            description="how long a worker's process may be stopped before it is replaced, ms",
        ),
    ] = 2000
    hang_floor_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=3_600_000,
            description="shortest time without any step before a rank that hangs is replaced, ms; "
            "longer if ten of the job's slowest steps take longer",
        ),
    ] = 10_000
    hang_ceiling_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=86_400_000,
            description="longest such time, ms; also the limit until a step was timed, and for an "
            "evaluation",
        ),
    ] = 600_000
    stop_deadline_s: Annotated[
        int,
        Meta(
            ge=0,
            le=86_400,
            description="how long the host lives on after SIGTERM, s; ranks get that time to save, and the node "
            "ends within it. 0: they get 25 s, and it ends within 42 s",
        ),
    ] = 0
    notice_file: Annotated[
        str,
        Meta(
            description="file that is watched for a notice that this host goes: seconds, a time, or what AWS, GCP "
            "or Azure tell"
        ),
    ] = ""
    notice_vm_name: Annotated[
        str,
        Meta(
            description="of Azure's events in --notice-file only those of this machine count (default: all)"
        ),
    ] = ""
    orphan_grace_s: Annotated[
        int,
        Meta(
            ge=0,
            le=31_536_000,
            description="how long the files of an incomplete checkpoint stay after its job has ended, s",
        ),
    ] = 3600
    cluster_key_file: Annotated[
        str, Meta(description="file with the key that peers must know; see 'distroml certs key'")
    ] = ""
    tls_cert: Annotated[
        str,
        Meta(description="this node's certificate for peer links, PEM; with --tls-key, --tls-ca"),
    ] = ""
    tls_key: Annotated[str, Meta(description="private key of --tls-cert, PEM, mode 0600")] = ""
    tls_ca: Annotated[
        str, Meta(description="certificates of the authority that peers' certificates are of, PEM")
    ] = ""
    https: Annotated[
        bool, Meta(description="serve the API with TLS, using --tls-cert and --tls-key")
    ] = False
    https_cert: Annotated[
        str,
        Meta(
            description="serve the API with TLS, using this certificate and its chain, PEM; reloaded when it changes"
        ),
    ] = ""
    https_key: Annotated[str, Meta(description="private key of --https-cert, PEM, mode 0600")] = ""
    oidc_issuer: Annotated[
        str,
        Meta(
            description="URL of an OpenID Connect provider whose tokens count; implies --auth; needs distroml[oidc]"
        ),
    ] = ""
    oidc_client_id: Annotated[
        str,
        Meta(
            description="the public client at that provider as which 'distroml login --oidc' signs in"
        ),
    ] = ""
    oidc_public_client_secret: Annotated[
        str,
        Meta(
            description="the secret that Google gives even to public clients; anybody can read it from the node"
        ),
    ] = ""
    oidc_audience: Annotated[
        str, Meta(description="the 'aud' that its tokens must have (default: --oidc-client-id)")
    ] = ""
    oidc_scopes: Annotated[
        str,
        Meta(
            description="the scopes that clients ask for (default: openid profile email offline_access)"
        ),
    ] = ""
    oidc_roles: Annotated[
        str,
        Meta(
            description="the roles of groups: GROUP=PROJECT:ROLE,...; the project * stands for all"
        ),
    ] = ""
    oidc_roles_claim: Annotated[
        str,
        Meta(
            description="the claim with the groups, such as realm_access.roles (default: groups; without --oidc-roles, distroml_roles)"
        ),
    ] = ""
    oidc_ca: Annotated[
        str,
        Meta(
            description="certificates of the provider's authority, PEM (default: those of the system)"
        ),
    ] = ""
    auth: Annotated[
        bool,
        Meta(
            description="ask for tokens, from now on at all nodes of the cluster; one node writes the first admin "
            "token to the file admin-token in its --data-dir"
        ),
    ] = False
    admin_token_file: Annotated[
        str,
        Meta(
            description="as --auth, with the token in this file as an admin; see 'distroml token generate'"
        ),
    ] = ""
    stale_reads_ms: Annotated[
        int,
        Meta(
            ge=10_000,
            le=30 * 86_400_000,
            description="with accounts: how long reads go on while this node reaches no majority; a token that "
            "is revoked meanwhile can read here for as long",
        ),
    ] = 10_000
    insecure: Annotated[
        bool,
        Meta(
            description="allow other addresses than loopback, although there is no TLS and no token"
        ),
    ] = False
    database_url: Annotated[
        str,
        Meta(
            description="PostgreSQL database that gets a copy of all runs, such as postgresql://distroml@db/runs, "
            "without a password; needs distroml[postgres]"
        ),
    ] = ""
    database_password_file: Annotated[
        str, Meta(description="file with the password for --database-url; read at each connect")
    ] = ""
    otlp_endpoint: Annotated[
        str,
        Meta(
            description="OpenTelemetry collector (OTLP over HTTP) that gets traces of requests, jobs and recoveries, such as "
            "http://127.0.0.1:4318, or 'env': as OTEL_EXPORTER_OTLP_ENDPOINT says; empty: no traces; needs "
            "distroml[tracing]"
        ),
    ] = ""
    log_level: Annotated[str, Meta(description="debug, info, warning or error")] = "info"
    log_format: Annotated[str, Meta(description="text, or json: one object a line")] = "text"


def build_parser() -> argparse.ArgumentParser:
    """The command line of ``distroml-node``, made from the fields of ``NodeSettings``."""
    from distroml import __version__

    parser = argparse.ArgumentParser(
        prog="distroml-node",
        allow_abbrev=False,  # a flag that is added later must not change what an abbreviation means
        description="One node of a DistroML cluster: replicates jobs, serves the API, runs workers.",
        epilog="Each flag is also a variable (--data-dir is DISTROML_DATA_DIR) and a key of the TOML "
        "file (data_dir). Flags win over variables, variables over the file. Exit codes: 0 after "
        "SIGTERM or SIGINT, 1 a failure while running, 2 a wrong setting.",
    )
    parser.add_argument("--version", action="version", version=f"distroml-node {__version__}")
    parser.add_argument("--config", metavar="FILE", help="TOML file with settings")
    for field in msgspec.structs.fields(NodeSettings):
        flag = "--" + field.name.replace("_", "-")
        meta = field.type.__metadata__[0] if hasattr(field.type, "__metadata__") else None
        text = (meta.description if meta and meta.description else "").replace("%", "%%")
        if field.default is False:
            parser.add_argument(flag, action="store_true", default=None, help=text)
            continue
        default = "the processors that it may use" if field.name == "slots" else field.default
        shown = f" (default: {default})" if default not in ("", -1) else ""
        parser.add_argument(flag, metavar="VALUE", help=f"{text}{shown}")
    return parser
