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
        "DISTROML_LAUNCHER",
    }
)
"""The ``DISTROML_*`` variables that are valid although they are not node settings.

They name the settings file, configure clients and dataset readers, or are inherited by scripts.
"""
MAX_ROUND_TRIP_MS = 400
"""The longest supported round-trip time.

Transferring leadership and leaving the cluster take up to four round trips, and time out after two seconds.
"""


class NodeSettings(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings of ``distroml-node``. Every field has a default."""

    name: Annotated[
        str,
        Meta(
            description="name of this node (default: its address in --peers, the name stored in its data directory, or the host name)"
        ),
    ] = ""
    peers: Annotated[
        str,
        Meta(
            description="all voters, the same list on each node: a=host:port,b=host:port,... or, with --listen, "
            "host:port,...; empty: a single-node cluster"
        ),
    ] = ""
    join: Annotated[
        str,
        Meta(
            description="instead of --peers: the voters to join, in the same format; this node becomes a learner, "
            "which serves the API and runs workers but does not vote"
        ),
    ] = ""
    listen: Annotated[
        str,
        Meta(
            description="host:port to listen on for other nodes (default: this node's entry in --peers; required with --join)"
        ),
    ] = ""
    advertise: Annotated[
        str,
        Meta(
            description="host:port at which the voters reach this learner (default: --listen; required if that is a wildcard address)"
        ),
    ] = ""
    http: Annotated[str, Meta(description="host:port of the API and dashboard")] = "127.0.0.1:8101"
    http_url: Annotated[
        str, Meta(description="URL at which clients reach this node (default: from --http)")
    ] = ""
    allowed_hosts: Annotated[
        str,
        Meta(
            description="additional host names that clients may use for this node, such as a load balancer's: "
            "lb.example,...; '*' allows any. localhost, IP addresses and the hosts in nodes' URLs are "
            "always allowed"
        ),
    ] = ""
    token_rate_limit: Annotated[
        int, Meta(ge=0, le=1_000_000, description="requests per second per token; 0: no limit")
    ] = 2000
    address_rate_limit: Annotated[
        int,
        Meta(
            ge=0,
            le=1_000_000,
            description="requests per second per client address; 0: no limit (default: 4000 with accounts, else 0)",
        ),
    ] = -1
    trusted_proxies: Annotated[
        str,
        Meta(
            description="addresses or networks of proxies whose X-Forwarded-For is trusted: 10.0.0.5,10.1.0.0/16"
        ),
    ] = ""
    data_dir: Annotated[
        str,
        Meta(
            description="directory for this node's Raft log, Raft snapshots and job history (default: ~/.distroml/NAME)"
        ),
    ] = ""
    store_dir: Annotated[
        str,
        Meta(
            description="directory for this node's part of the checkpoint store 'local', whose files are replicated "
            "across nodes (default: store in --data-dir)"
        ),
    ] = ""
    data_cache_dir: Annotated[
        str,
        Meta(
            description="cache directory for datasets read from buckets, preferably on a local SSD (default: --data-dir)"
        ),
    ] = ""
    data_cache_bytes: Annotated[
        int,
        Meta(
            ge=1,
            le=2**62,
            description="maximum size of the dataset cache in bytes (default: a fifth of its file system, at least 2 GiB)",
        ),
    ] = -1
    s3_endpoint: Annotated[
        str,
        Meta(
            description="endpoint URL for s3:// stores whose URL specifies none (default: AWS_ENDPOINT_URL_S3, else AWS)"
        ),
    ] = ""
    s3_region: Annotated[
        str,
        Meta(description="region for s3:// stores whose URL specifies none (default: AWS_REGION)"),
    ] = ""
    s3_profile: Annotated[
        str, Meta(description="AWS profile that provides the credentials for s3:// stores")
    ] = ""
    s3_credentials_file: Annotated[
        str,
        Meta(
            description="credentials file for s3:// stores, in the format of ~/.aws/credentials, mode 0600 (default: "
            "AWS environment variables, files, container or instance)"
        ),
    ] = ""
    secrets_dir: Annotated[
        str,
        Meta(
            description="directory with one file per secret that jobs may use, such as /run/secrets (default: secrets "
            "in --data-dir); an environment variable DISTROML_SECRET_NAME also defines a secret"
        ),
    ] = ""
    script_dir: Annotated[
        str,
        Meta(
            description="run all scripts in this existing directory, as distroml-run does; its files are not replicated or "
            "rolled back, and jobs bring no code. Set it on all nodes or none (default: each run has its own directory)"
        ),
    ] = ""
    script_dir_set_aside: Annotated[
        bool,
        Meta(description="before a restart, move half-written saves to .set-aside in --script-dir"),
    ] = False
    project_users: Annotated[
        str,
        Meta(
            description="isolate jobs: the Unix user of each project whose workers may run here, as "
            "PROJECT=USER[:GROUP],... with names or numeric ids; requires root (default: all run as the "
            "node's user)"
        ),
    ] = ""
    worker_variables: Annotated[
        str,
        Meta(
            description="with --project-users: additional environment variables of the node to pass to all workers, "
            "such as HTTPS_PROXY,PIP_*"
        ),
    ] = ""
    slots: Annotated[
        int,
        Meta(
            ge=0,
            le=1024,
            description="maximum number of workers on this node; 0: only vote and serve the API",
        ),
    ] = -1
    whole_nodes: Annotated[
        bool,
        Meta(
            description="while this node is the leader, allocate only whole nodes to a script: at most "
            "resources.nodes of them, in name order; set by distroml-run"
        ),
    ] = False
    gpu_poll_ms: Annotated[
        int,
        Meta(
            ge=50,
            le=600_000,
            description="interval between nvidia-smi queries for GPU usage and health, ms",
        ),
    ] = 5000
    gpu_check_command: Annotated[
        str,
        Meta(
            description="command that tests a suspect GPU, named in DISTROML_GPU_UUID, after the built-in probe; an exit "
            "code from 1 to 125 quarantines it"
        ),
    ] = ""
    gpu_probe_timeout_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=300_000,
            description="time limit for the probe of a suspect GPU, and for --gpu-check-command, ms",
        ),
    ] = 60_000
    labels: Annotated[
        str | dict[str, str | bool | int],
        Meta(
            description="labels of this node, matched by a job's node_selector: NAME=VALUE,...; the TOML file also accepts a table"
        ),
    ] = ""
    unrequested_gpus: Annotated[
        str,
        Meta(
            description="GPUs visible to a job that requests none: 'free' (those not allocated to another job when "
            "it starts), 'none' or 'all'"
        ),
    ] = "free"
    scripts_only: Annotated[
        bool,
        Meta(
            description="do not import this node's torch, which saves startup time and memory; adapter jobs then "
            "run here only if they specify their own software stack"
        ),
    ] = False
    worker_threads: Annotated[int, Meta(ge=1, le=256, description="torch threads per worker")] = 1
    cluster_id: Annotated[
        str, Meta(description="id of the cluster; nodes with a different id are rejected")
    ] = "distroml"
    restore: Annotated[
        str,
        Meta(
            description="create a cluster from this backup, with this node as its only voter; not repeated on a restart"
        ),
    ] = ""
    restore_stores: Annotated[
        str,
        Meta(
            description="with --restore or --revive: comma-separated URLs of stores to search for jobs newer than "
            "the recovered state, in addition to the stores that this state refers to"
        ),
    ] = ""
    revive: Annotated[
        str,
        Meta(
            description="recover, from this node, a cluster that has lost its majority: 'show' reports what may be "
            "missing and prints the code to pass here"
        ),
    ] = ""
    election_timeout_ms: Annotated[
        int,
        Meta(
            ge=50,
            le=60_000,
            description="minimum time without a message from the leader before an election, ms; the maximum is twice this",
        ),
    ] = 300
    heartbeat_ms: Annotated[
        int, Meta(ge=10, le=10_000, description="interval between the leader's heartbeats, ms")
    ] = 60
    round_trip_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_ROUND_TRIP_MS,
            description="longest round-trip time between a node and a voter, ms; set it if over 50. Retry "
            "intervals and the wait for a broken connection scale with it, and --election-timeout-ms "
            "must be at least six times as long",
        ),
    ] = 0
    snapshot_entries: Annotated[
        int,
        Meta(
            ge=100,
            le=10_000_000,
            description="maximum number of log entries between Raft snapshots",
        ),
    ] = 10_000
    report_interval_ms: Annotated[
        int, Meta(ge=20, le=10_000, description="interval between an agent's reports, ms")
    ] = 200
    node_timeout_ms: Annotated[
        int,
        Meta(
            ge=200,
            le=600_000,
            description="timeout after which a connected but unresponsive node is considered lost, ms",
        ),
    ] = 3000
    link_timeout_ms: Annotated[
        int,
        Meta(
            ge=3000,
            le=600_000,
            description="time without incoming data after which a connection to a node is closed, ms; that node is "
            "then considered lost, even before --node-timeout-ms",
        ),
    ] = 5000
    start_timeout_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=3_600_000,
            description="timeout for all ranks of an attempt to start training, not counting while state is being initialized, read or transferred, ms",
        ),
    ] = 120_000
    checkpoint_wait_ms: Annotated[
        int,
        Meta(
            ge=0,
            le=1_800_000,
            description="how long a run waits for nodes that may have its newest checkpoint before it falls back to an older one, ms",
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
            description="minimum time without a step before a hung rank is replaced, ms; longer if ten of the job's "
            "slowest steps take longer",
        ),
    ] = 10_000
    hang_ceiling_ms: Annotated[
        int,
        Meta(
            ge=1000,
            le=86_400_000,
            description="maximum time without a step before a hung rank is replaced, ms; also the timeout until a "
            "step has been timed, and for an evaluation",
        ),
    ] = 600_000
    script_restarts: Annotated[
        str,
        Meta(
            pattern="^(progress|external|counted)$",
            description="which failures restart a script: 'progress' (any that might not recur), 'external' (only "
            "kills and lost hosts) or 'counted' (any, up to max_restarts in total). With the last two, "
            "a hung script is stopped only after hang_limit_s",
        ),
    ] = "progress"
    stop_deadline_s: Annotated[
        int,
        Meta(
            ge=0,
            le=86_400,
            description="time between SIGTERM and the host's shutdown, s; ranks get that time to save, and the node "
            "exits within it. 0: ranks get 25 s, and the node exits within 42 s",
        ),
    ] = 0
    notice_file: Annotated[
        str,
        Meta(
            description="file to watch for this host's termination notice: seconds, a time, or the notice of AWS, GCP or Azure"
        ),
    ] = ""
    notice_vm_name: Annotated[
        str,
        Meta(
            description="ignore Azure events in --notice-file unless they are for this virtual machine (default: use all events)"
        ),
    ] = ""
    provider_command: Annotated[
        str,
        Meta(
            description="command that the leader runs to create and terminate pool hosts; set it on every voter"
        ),
    ] = ""
    provider_timeout_s: Annotated[
        int, Meta(ge=1, le=3600, description="time limit for one call of --provider-command, s")
    ] = 120
    orphan_grace_s: Annotated[
        int,
        Meta(
            ge=0,
            le=31_536_000,
            description="how long the files of an incomplete checkpoint are kept after its job has ended, s",
        ),
    ] = 3600
    cluster_key_file: Annotated[
        str,
        Meta(
            description="file with the shared key that authenticates peers; see 'distroml certs key'"
        ),
    ] = ""
    tls_cert: Annotated[
        str,
        Meta(description="this node's certificate for peer links, PEM; with --tls-key, --tls-ca"),
    ] = ""
    tls_key: Annotated[str, Meta(description="private key of --tls-cert, PEM, mode 0600")] = ""
    tls_ca: Annotated[
        str, Meta(description="CA certificates for verifying peers' certificates, PEM")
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
            description="URL of an OpenID Connect provider whose tokens are accepted; implies --auth; requires the extra 'oidc'"
        ),
    ] = ""
    oidc_client_id: Annotated[
        str,
        Meta(
            description="id of the public OIDC client that the dashboard and 'distroml login --oidc' use"
        ),
    ] = ""
    oidc_public_client_secret: Annotated[
        str,
        Meta(
            description="client secret that Google issues even to public clients; anybody can read it from the node"
        ),
    ] = ""
    oidc_audience: Annotated[
        str, Meta(description="required 'aud' claim of OIDC tokens (default: --oidc-client-id)")
    ] = ""
    oidc_scopes: Annotated[
        str,
        Meta(
            description="scopes that clients request (default: openid profile email offline_access)"
        ),
    ] = ""
    oidc_roles: Annotated[
        str,
        Meta(
            description="mapping of groups to roles: GROUP=PROJECT:ROLE,...; the project * matches all"
        ),
    ] = ""
    oidc_roles_claim: Annotated[
        str,
        Meta(
            description="claim that lists the groups, such as realm_access.roles (default: groups; without "
            "--oidc-roles, distroml_roles)"
        ),
    ] = ""
    oidc_session_s: Annotated[
        int,
        Meta(
            ge=0,
            le=7 * 86_400,
            description="how long a sign-in to the dashboard through the provider lasts and keeps its roles, s "
            "(default: as long as the provider's token, and at most 12 hours)",
        ),
    ] = 0
    oidc_ca: Annotated[
        str,
        Meta(
            description="CA certificates for verifying the OIDC provider, PEM (default: the system's)"
        ),
    ] = ""
    auth: Annotated[
        bool,
        Meta(
            description="require tokens on all nodes of the cluster from now on; one node writes the first admin "
            "token to the file admin-token in its --data-dir"
        ),
    ] = False
    admin_token_file: Annotated[
        str,
        Meta(
            description="like --auth, with the token in this file as an admin token; see 'distroml token generate'"
        ),
    ] = ""
    stale_reads_ms: Annotated[
        int,
        Meta(
            ge=10_000,
            le=30 * 86_400_000,
            description="with accounts: how long this node keeps serving reads while it cannot reach a majority, ms; "
            "a token revoked meanwhile can still read here for that long",
        ),
    ] = 10_000
    insecure: Annotated[
        bool,
        Meta(description="allow non-loopback addresses without TLS and tokens"),
    ] = False
    database_url: Annotated[
        str,
        Meta(
            description="PostgreSQL database that receives a copy of all runs, such as postgresql://distroml@db/runs, "
            "without a password; requires the extra 'postgres'"
        ),
    ] = ""
    database_password_file: Annotated[
        str,
        Meta(
            description="file with the password for --database-url; read on every connection attempt"
        ),
    ] = ""
    otlp_endpoint: Annotated[
        str,
        Meta(
            description="OpenTelemetry collector (OTLP over HTTP) that receives traces of requests, jobs and "
            "recoveries, such as http://127.0.0.1:4318, or 'env' to use OTEL_EXPORTER_OTLP_ENDPOINT; "
            "empty: no traces; requires the extra 'tracing'"
        ),
    ] = ""
    log_level: Annotated[str, Meta(description="debug, info, warning or error")] = "info"
    log_format: Annotated[
        str,
        Meta(
            description="format of the log on stderr: 'text', 'json' (one object per line) or 'ecs' (JSON in the "
            "Elastic Common Schema)"
        ),
    ] = "text"
    ecs_log_dir: Annotated[
        str,
        Meta(
            description="directory to which this node also writes its log and the output of its ranks, in the Elastic "
            "Common Schema, for a shipper such as Filebeat"
        ),
    ] = ""
    ecs_log_bytes: Annotated[
        int,
        Meta(
            ge=2 * 1024**2,
            le=2**40,
            description="size limit in bytes for the job logs in --ecs-log-dir, and separately for the node's log; "
            "the oldest files are deleted",
        ),
    ] = 256 * 1024**2


def build_parser() -> argparse.ArgumentParser:
    """Build the argument parser of ``distroml-node`` from the fields of ``NodeSettings``."""
    from distroml import __version__

    parser = argparse.ArgumentParser(
        prog="distroml-node",
        allow_abbrev=False,  # a flag that is added later must not change what an abbreviation means
        description="One node of a DistroML cluster: replicates jobs, serves the API, runs workers.",
        epilog="Each flag is also an environment variable (--data-dir is DISTROML_DATA_DIR) and a key of the TOML "
        "file (data_dir). Flags override variables, which override the file. Exit codes: 0 after "
        "SIGTERM or SIGINT, 1 a failure while running, 2 an invalid setting.",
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
        default = (
            "the number of CPUs available to the node, or of its GPUs if that is larger"
            if field.name == "slots"
            else field.default
        )
        shown = f" (default: {default})" if default not in ("", -1) else ""
        parser.add_argument(flag, metavar="VALUE", help=f"{text}{shown}")
    return parser
