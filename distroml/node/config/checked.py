"""Validates a node's settings against each other, and derives its full configuration.

``load`` reads the settings (``sources``), resolves the node's name and peers (``addresses``), and returns a
``NodeConfig``. Every mistake raises a ``ConfigError`` that names its source and a fix.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.host.capacity import capacity
from distroml.common.host.disk.space import usual_budget_bytes
from distroml.common.text.decoding import saved_as
from distroml.common.text.lookalikes import lookalike
from distroml.common.text.values import unwrapped
from distroml.consensus.proposer import MAX_DECISION_BYTES
from distroml.consensus.raft.types import RaftSettings
from distroml.consensus.transport.authentication import LinkSecurity, load_link_security
from distroml.consensus.transport.peers import Address, LinkLimits
from distroml.errors import ConfigError, InvalidSpec
from distroml.node.config.addresses import (
    check_loopback,
    http_url_of,
    parse_address,
    resolve_identity,
)
from distroml.node.config.api_security import certificate_of, check_guarded, oidc_of
from distroml.node.config.database import check_database
from distroml.node.config.distance import check_round_trip
from distroml.node.config.own_name import host_name, name_for, usual_directory
from distroml.node.config.settings import ENV_PREFIX, NodeSettings
from distroml.node.config.sources import JSON_FORMATS, read
from distroml.runtime.agent.identity import belongs_to, original_of, read_record
from distroml.runtime.coordinator.monitoring.facts import ReconcilerSettings, RestartPolicy
from distroml.runtime.coordinator.monitoring.failure_detector import DetectorSettings
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings
from distroml.security.credentials import read_private
from distroml.security.identity_provider import OidcSettings
from distroml.security.server_certificate import ServerCertificate
from distroml.spec.node_labels import parse_labels
from distroml.spec.store_urls import StoreSettings, check_endpoint

REPORTS_PER_TIMEOUT = 3
"""The minimum number of missed reports before a node counts as unresponsive."""
OTLP_FROM_ENV = "env"
"""The ``otlp_endpoint`` value that selects the collector in ``OTEL_EXPORTER_OTLP_ENDPOINT``."""
_HOME = Path("~/.distroml")
_HOST_NAME = re.compile(r"\*|[a-z0-9_-]+(\.[a-z0-9_-]+)*")


class NodeConfig(Struct, frozen=True, kw_only=True):
    """The validated configuration of a node, with values parsed and defaults resolved."""

    name: str
    voters: dict[str, Address]
    """The configured voters, including this node unless it is a learner.

    Membership may have changed since. The Raft log has the current voters.
    """
    advertise: Address | None
    """The address at which voters reach this learner, or None if this node is a voter."""
    listen: Address | None
    """The address to bind for peer links, or None in a single-node cluster."""
    http: Address
    http_url: str
    certificate: ServerCertificate | None
    """The API's TLS certificate, or None for plain HTTP."""
    auth: bool
    """Whether the API requires credentials even before the replicated state enables accounts."""
    admin_token_file: Path | None
    oidc: OidcSettings | None
    allowed_hosts: tuple[str, ...]
    data_dir: Path
    store_dir: Path
    data_cache_dir: Path
    data_cache_bytes: int
    secrets_dir: Path
    script_dir: str
    slots: int
    labels: dict[str, str]
    security: LinkSecurity
    stores: StoreSettings
    settings: NodeSettings

    @property
    def host(self) -> str:
        """The host at which other nodes' workers reach this node's workers.

        This is the advertised host, because ``listen`` may be a wildcard such as 0.0.0.0.
        """
        return (self.advertise or self.voters[self.name]).host


def load(argv: Sequence[str], environ: Mapping[str, str]) -> NodeConfig:
    """Read a node's settings from flags, variables and its file, and return the validated config.

    Raises:
        ConfigError: a setting is unknown, malformed or contradicts another.
        SystemExit: ``--help`` or ``--version`` was asked for, or a flag is unknown (exit code 2).
    """
    settings = read(argv, environ)
    try:
        return resolve(_with_stored_cluster_id(settings, environ))
    except ConfigError as error:
        value = getattr(settings, error.field or "", None)
        cause = lookalike(value) if isinstance(value, str) else ""
        raise ConfigError(error.detail + cause, field=error.field) from None


def _with_stored_cluster_id(settings: NodeSettings, environ: Mapping[str, str]) -> NodeSettings:
    """Keep the quotes around ``DISTROML_CLUSTER_ID`` if the data directory was created with the quoted id.

    Quotes from an env file are normally stripped, which would change the id of such a cluster.
    """
    raw_id = environ.get(f"{ENV_PREFIX}CLUSTER_ID", settings.cluster_id)
    if raw_id == settings.cluster_id or unwrapped(raw_id) not in ("", settings.cluster_id):
        return settings
    with_raw_id = _with_name(replace(settings, cluster_id=raw_id))
    return (
        with_raw_id
        if belongs_to(_data_dir(with_raw_id, resolve_identity(with_raw_id).name), raw_id)
        else settings
    )


def resolve(settings: NodeSettings) -> NodeConfig:
    """Validate settings against each other, and compute derived values and defaults."""
    if settings.log_level not in ("debug", "info", "warning", "error"):
        raise ConfigError(
            f"log_level must be debug, info, warning or error, not '{settings.log_level}'.",
            field="log_level",
        )
    if settings.unrequested_gpus not in ("free", "none", "all"):
        raise ConfigError(
            f"unrequested_gpus must be free, none or all, not '{settings.unrequested_gpus}'.",
            field="unrequested_gpus",
        )
    if settings.log_format not in ("text", *JSON_FORMATS):
        raise ConfigError(
            f"log_format must be text, json or ecs, not '{settings.log_format}'.",
            field="log_format",
        )
    if not settings.ecs_log_dir and settings.ecs_log_bytes != NodeSettings().ecs_log_bytes:
        raise ConfigError("ecs_log_bytes has no effect without ecs_log_dir.", field="ecs_log_bytes")
    if settings.slots and sys.platform != "linux":
        raise ConfigError(
            "Workers need Linux. Give --slots 0 for a node that only votes, or train in a Linux container "
            "(docs/install.md).",
            field="slots",
        )
    _check_timing(settings)
    check_round_trip(settings)
    check_database(settings)
    command_of(settings, "gpu_check_command")
    command_of(settings, "provider_command")
    _check_endpoint(settings.otlp_endpoint)
    settings = _with_name(settings)
    identity = resolve_identity(settings)
    http = parse_address(settings.http, "http")
    security = load_link_security(
        name=identity.name,
        cluster_id=settings.cluster_id,
        cluster_key_file=_path(settings.cluster_key_file),
        tls_cert=_path(settings.tls_cert),
        tls_key=_path(settings.tls_key),
        tls_ca=_path(settings.tls_ca),
    )
    certificate, oidc = certificate_of(settings), oidc_of(settings)
    auth = bool(settings.auth or settings.admin_token_file or oidc)
    if not (settings.insecure or security.authenticates):
        check_loopback(identity.listen)
    if not settings.insecure:
        check_guarded(http, tls=certificate is not None, tokens=auth)
    data_dir = _data_dir(settings, identity.name)
    cache_dir = _directory(settings.data_cache_dir or data_dir, "data_cache_dir")
    cache_bytes = settings.data_cache_bytes
    return NodeConfig(
        name=identity.name,
        voters=identity.voters,
        advertise=identity.advertise,
        listen=identity.listen,
        http=http,
        http_url=http_url_of(
            settings.http_url, http, identity.own.host, "https" if certificate else "http"
        ),
        certificate=certificate,
        auth=auth,
        admin_token_file=_path(settings.admin_token_file),
        oidc=oidc,
        allowed_hosts=_host_names(settings.allowed_hosts),
        data_dir=data_dir,
        store_dir=_directory(settings.store_dir or data_dir / "store", "store_dir"),
        data_cache_dir=cache_dir,
        data_cache_bytes=cache_bytes if cache_bytes > 0 else usual_budget_bytes(cache_dir),
        secrets_dir=_secrets_dir(settings.secrets_dir, data_dir),
        script_dir=_script_dir(settings),
        slots=settings.slots if settings.slots >= 0 else capacity().slots,
        labels=parse_labels(settings.labels),
        security=security,
        stores=_stores(settings),
        settings=settings,
    )


def raft_settings(settings: NodeSettings) -> RaftSettings:
    """Derive the Raft settings from the election timeout, heartbeat interval and round-trip time."""
    election_s, round_trip_s = settings.election_timeout_ms / 1000, settings.round_trip_ms / 1000
    defaults = RaftSettings()
    return RaftSettings(
        election_min_s=election_s,
        election_max_s=election_s * 2,
        heartbeat_s=settings.heartbeat_ms / 1000,
        check_quorum_s=max(defaults.check_quorum_s, election_s),
        # A voter defers to another candidate for half of this time, and that candidate's vote request takes one round
        # trip to arrive.
        pre_vote_retry_s=max(defaults.pre_vote_retry_s, 2 * round_trip_s),
        # After an idle period, TCP slow start needs three round trips for one Raft snapshot chunk.
        snapshot_stall_s=max(defaults.snapshot_stall_s, 6 * round_trip_s),
        alone_wait_s=2 * LinkLimits().backoff_max_s if settings.peers else 0.0,
        compaction_entries=settings.snapshot_entries,
        entry_max_bytes=MAX_DECISION_BYTES,
    )


def link_limits(settings: NodeSettings) -> LinkLimits:
    """Return the limits of the connections between nodes."""
    idle_s, usual = settings.link_timeout_ms / 1000, LinkLimits()
    # A voter that all hosts dial at once would otherwise drop them before their turn, and they would dial again.
    patience = max(1.0, idle_s / usual.idle_timeout_s)
    return LinkLimits(
        idle_timeout_s=idle_s,
        handshake_timeout_s=patience * usual.handshake_timeout_s,
        frame_timeout_s=max(idle_s, usual.frame_timeout_s),
    )


def detector_settings(settings: NodeSettings) -> DetectorSettings:
    """Derive the failure detector's thresholds from the report interval and the node timeout."""
    interval_s, silence_s = settings.report_interval_ms / 1000, settings.node_timeout_ms / 1000
    defaults = DetectorSettings()
    return DetectorSettings(
        # Reconnecting takes four round trips: the TCP, TLS and link handshakes, and one report.
        closed_silence_s=defaults.closed_silence_s + 4 * settings.round_trip_ms / 1000,
        silence_s=silence_s,
        suspect_silence_s=min(silence_s, max(defaults.suspect_silence_s, 2 * interval_s)),
        first_word_s=max(defaults.first_word_s, REPORTS_PER_TIMEOUT * interval_s),
    )


def reconciler_settings(settings: NodeSettings) -> ReconcilerSettings:
    """Derive the coordinator's timeouts and restart policy from the node's settings."""
    return ReconcilerSettings(
        start_deadline_s=settings.start_timeout_ms / 1000,
        checkpoint_wait_s=settings.checkpoint_wait_ms / 1000,
        whole_nodes=settings.whole_nodes,
        script_restarts=RestartPolicy(settings.script_restarts),
        hang=HangSettings(
            stopped_grace_s=settings.stopped_grace_ms / 1000,
            floor_s=settings.hang_floor_ms / 1000,
            ceiling_s=settings.hang_ceiling_ms / 1000,
        ),
    )


def _check_timing(settings: NodeSettings) -> None:
    if settings.heartbeat_ms * 3 >= settings.election_timeout_ms:
        raise ConfigError(
            f"heartbeat_ms ({settings.heartbeat_ms}) must be under a third of election_timeout_ms "
            f"({settings.election_timeout_ms}), or a late heartbeat starts an election.",
            field="heartbeat_ms",
        )
    if settings.hang_floor_ms > settings.hang_ceiling_ms:
        raise ConfigError(
            f"hang_floor_ms ({settings.hang_floor_ms}) must not exceed hang_ceiling_ms "
            f"({settings.hang_ceiling_ms}).",
            field="hang_floor_ms",
        )
    if settings.report_interval_ms * REPORTS_PER_TIMEOUT > settings.node_timeout_ms:
        raise ConfigError(
            f"report_interval_ms ({settings.report_interval_ms}) must be at most a third of "
            f"node_timeout_ms ({settings.node_timeout_ms}), or a late report marks a node as lost.",
            field="report_interval_ms",
        )


def _with_name(settings: NodeSettings) -> NodeSettings:
    """Fill in the default node name and data directory, unless the node already has a name.

    A node that is named after its address is also left unchanged.
    """
    is_named_by_address = settings.peers and "=" not in settings.peers
    if settings.name or is_named_by_address:
        return settings
    host = host_name()
    if settings.data_dir:
        directory = _directory(settings.data_dir, "data_dir")
    else:
        directory = usual_directory(_directory(_HOME, "data_dir"), host, settings.cluster_id)
    name = name_for(directory, read_record(directory), host, original_of(directory))
    return replace(settings, name=name, data_dir=str(directory))


def command_of(settings: NodeSettings, field: str) -> list[str]:
    """Split a command setting into arguments. Raise ConfigError if its program does not exist.

    This reveals a mistake at startup rather than when the command is first needed.
    """
    try:
        words = shlex.split(getattr(settings, field))
    except ValueError as error:
        raise ConfigError(f"{field} cannot be split into words: {error}.", field=field) from None
    if words and shutil.which(words[0]) is None:
        raise ConfigError(
            f"{field}: there is no program '{words[0]}'. Give its full path and make it executable; "
            "for a shell's syntax, use sh -c '...'.",
            field=field,
        )
    return words


def _check_endpoint(endpoint: str) -> None:
    """Raise ConfigError unless the OTLP endpoint is empty, ``env``, or a URL without credentials."""
    if endpoint in ("", OTLP_FROM_ENV):
        return
    try:
        url = urlsplit(endpoint)
        is_valid = url.scheme in ("http", "https") and url.hostname and url.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or url.query or url.fragment:
        raise ConfigError(
            f"otlp_endpoint '{endpoint}' must be the URL of a collector, such as "
            f"http://127.0.0.1:4318, or '{OTLP_FROM_ENV}' to use OTEL_EXPORTER_OTLP_ENDPOINT.",
            field="otlp_endpoint",
        )
    if url.username is not None or url.password is not None:
        raise ConfigError(
            "otlp_endpoint must not hold a user or password; OTEL_EXPORTER_OTLP_HEADERS may hold a token.",
            field="otlp_endpoint",
        )


def _host_names(text: str) -> tuple[str, ...]:
    names = tuple(entry.strip().lower() for entry in text.split(",")) if text.strip() else ()
    for name in names:
        if not _HOST_NAME.fullmatch(name):
            raise ConfigError(
                f"allowed_hosts: '{name}' must be the name of a host without scheme and port, such as "
                "lb.example, or '*' for any; names are separated by commas.",
                field="allowed_hosts",
            )
    return names


def _stores(settings: NodeSettings) -> StoreSettings:
    if settings.s3_endpoint:
        try:
            check_endpoint(settings.s3_endpoint, "s3_endpoint")
        except InvalidSpec as error:
            raise ConfigError(error.detail, field="s3_endpoint") from None
    file = _path(settings.s3_credentials_file)
    if file is not None:
        what, field = "S3 credentials file", "s3_credentials_file"
        if cause := saved_as(read_private(file, what=what, field=field)):
            raise ConfigError(f"{what} {file} cannot be read by AWS's library.{cause}", field=field)
    return StoreSettings(
        s3_endpoint=settings.s3_endpoint,
        s3_region=settings.s3_region,
        s3_profile=settings.s3_profile,
        s3_credentials_file=str(file.absolute()) if file else "",
    )


def _script_dir(settings: NodeSettings) -> str:
    path = _path(settings.script_dir)
    if path is None:
        if settings.script_dir_set_aside:
            raise ConfigError(
                "script_dir_set_aside needs --script-dir: elsewhere, half-written saves are moved to .set-aside anyway.",
                field="script_dir_set_aside",
            )
        return ""
    if not os.path.isdir(path):
        raise ConfigError(f"script_dir '{path}' is not a directory.", field="script_dir")
    if settings.project_users:
        raise ConfigError(
            "script_dir gives all jobs one directory, and project_users isolates them; leave one of the two out.",
            field="script_dir",
        )
    return str(path.absolute())


def _secrets_dir(setting: str, data_dir: Path) -> Path:
    path = _path(setting)
    if path is None:
        return data_dir / "secrets"
    if not os.path.isdir(path):
        raise ConfigError(
            f"secrets_dir '{setting}' is not a directory; it has one file for each secret, named as the secret is.",
            field="secrets_dir",
        )
    return path.absolute()  # keep symlinks: secrets are rotated by repointing one


def _path(value: str) -> Path | None:
    return Path(os.path.expanduser(value)) if value else None


def _data_dir(settings: NodeSettings, name: str) -> Path:
    return _directory(settings.data_dir or _HOME / name.replace(":", "_"), "data_dir")


def _directory(path: str | Path, field: str) -> Path:
    try:
        return Path(path).expanduser().resolve()
    except (OSError, RuntimeError, ValueError) as error:
        raise ConfigError(f"{field} '{path}' is not a path: {error}.", field=field) from None
