"""Parsing of torchrun's rendezvous options: the endpoint, the number of hosts and the timeouts."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from distroml import __version__
from distroml.consensus.transport.frames import Address
from distroml.errors import ConfigError
from distroml.node.config.addresses import parse_address
from distroml.spec import MAX_HOSTS, MAX_SCRIPT_RANKS
from distroml.spec.frameworks.torchrun import C10D_PORT, STATIC_PORT, Line

RUN_ID: Final = "--rdzv-id"
NODE_TIMEOUTS_S: Final = (3.0, 600.0)
"""The range to which the timeout for an unresponsive host is clamped."""
RETURN_TIMEOUT_S: Final = 60.0
"""How long a lost host may take to return, if no new one can come. The allocation is paid for meanwhile."""
_YES: Final = ("1", "true", "t", "yes", "y")
_NO: Final = ("0", "false", "f", "no", "n")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The validated rendezvous options of one launcher."""

    endpoint: Address
    fewest: int
    most: int
    node_rank: int | None
    """The value of ``--node-rank``, or ``None`` with the c10d backend, which ignores it."""
    is_host: bool | None
    """Whether this launcher listens at the endpoint. If None, it does so if the endpoint's address is local."""
    local_addr: str
    max_restarts: int | None
    """The value of ``--max-restarts``, or ``None`` if it is not given."""
    terms: dict[str, str]
    """The settings that must match on all hosts, keyed by their user-facing names."""
    join_timeout_s: float
    replacement_timeout_s: float
    """How long a run that has lost too many hosts waits for new ones."""
    last_call_s: float
    close_timeout_s: float
    quorum_timeout_s: float
    exchange_timeout_s: float
    node_timeout_s: float
    unknown: tuple[str, ...]
    """Unrecognized keys of ``--rdzv-conf``. They are not errors, since torchrun accepts any key."""

    @property
    def lease_s(self) -> float:
        """The time for which a host without a quorum can be sure that the others have not given it up."""
        return self.node_timeout_s / 2


def options_of(line: Line, *, has_all_hosts: bool = False) -> Options:
    """Check the rendezvous options of a command line, and fill in torchrun's defaults.

    Args:
        has_all_hosts: whether a scheduler has started all launchers at once, and will start no other.

    Raises:
        ConfigError: one of them is malformed, or asks for a service that is not supported.
    """
    if line.standalone:
        raise ConfigError(
            "--standalone is for one host; give --rdzv-endpoint instead, or --nnodes 1."
        )
    if line.rdzv_backend not in ("static", "c10d"):
        raise ConfigError(
            f"--rdzv-backend {line.rdzv_backend} is not supported, since the hosts keep their state themselves. Give "
            "--rdzv-backend c10d, and one of the hosts as --rdzv-endpoint."
        )
    conf, is_static = dict(line.rdzv_conf), line.rdzv_backend == "static"
    if (store := conf.pop("store_type", "tcp")).lower() != "tcp":
        raise ConfigError(
            f"--rdzv-conf store_type={store} is not supported. Leave it out, and give one of the hosts as --rdzv-endpoint."
        )
    if is_static and line.node_rank < 0:
        raise ConfigError(f"--node-rank must be 0 or more, not {line.node_rank}.")
    fewest, most = line.nnodes
    usual_timeout_s = _take_number(conf, "timeout", 900 if is_static else 600)
    silence_s = _take_number(conf, "keep_alive_interval", 5)
    silence_s *= _take_number(conf, "keep_alive_max_attempt", 3)
    is_hopeless = has_all_hosts and not {"timeout", "join_timeout"} & line.rdzv_conf.keys()
    join_timeout_s = _take_number(conf, "join_timeout", usual_timeout_s)
    return Options(
        endpoint=_endpoint(line, is_static),
        fewest=fewest,
        most=most if is_static else min(most, MAX_HOSTS),
        node_rank=line.node_rank if is_static else None,
        is_host=line.node_rank == 0 if is_static else _take_flag(conf, "is_host"),
        local_addr=_with_port(line.local_addr, 1, "--local-addr").host if line.local_addr else "",
        max_restarts=line.max_restarts if "max_restarts" in line.given else None,
        terms=_terms(line),
        join_timeout_s=join_timeout_s,
        replacement_timeout_s=RETURN_TIMEOUT_S if is_hopeless else join_timeout_s,
        last_call_s=_take_number(conf, "last_call_timeout", 30),
        close_timeout_s=_take_number(conf, "close_timeout", 30),
        quorum_timeout_s=_take_number(conf, "read_timeout", 60),
        exchange_timeout_s=_take_number(conf, "heartbeat_timeout", 5),
        node_timeout_s=min(max(silence_s, NODE_TIMEOUTS_S[0]), NODE_TIMEOUTS_S[1]),
        unknown=tuple(conf),
    )


def beyond_limits(options: Options, ranks: int) -> str:
    """Return why no run can have the hosts that it needs for its start, with ``ranks`` on each, or an empty string."""
    limit = f"a run can have at most {MAX_HOSTS:,} hosts, including spares"
    if (hosts := options.fewest if options.node_rank is None else options.most) > MAX_HOSTS:
        return f"--nnodes asks for {hosts:,} hosts, but {limit}."
    if options.node_rank is not None and options.node_rank >= MAX_HOSTS:
        return f"--node-rank is {options.node_rank}, but {limit}."
    if (total := options.fewest * ranks) > MAX_SCRIPT_RANKS:
        return (
            f"{options.fewest:,} hosts with {ranks} ranks each make {total:,} ranks, but a run can have at most "
            f"{MAX_SCRIPT_RANKS:,}. Lower --nnodes or --nproc-per-node."
        )
    return ""


def difference(here: dict[str, str], there: dict[str, str]) -> str:
    """Describe the settings in which two launchers differ, or return an empty string if they agree."""
    return ", and ".join(
        f"{name} is {value} here but {there.get(name, 'unknown')} there"
        for name, value in here.items()
        if there.get(name) != value
    )


def _terms(line: Line) -> dict[str, str]:
    fewest, most = line.nnodes
    return {
        "the version of DistroML": __version__,
        RUN_ID: line.rdzv_id,
        "--rdzv-backend": line.rdzv_backend,
        "--nnodes": str(most) if fewest == most else f"{fewest}:{most}",
        "--max-restarts": str(line.max_restarts) if "max_restarts" in line.given else "not given",
        "--in-place": "given" if line.extra.get("in_place") else "not given",
        "--keep-batch-of": str(line.extra.get("keep_batch_of", "not given")),
        "--no-standby": "given" if line.extra.get("no_standby") else "not given",
        "--fail-on-warning": "given" if line.extra.get("fail_on_warning") else "not given",
        "--hooks-off": line.extra.get("hooks_off") or "not given",
        "--on-restart": line.extra.get("on_restart", "not given"),
        "--hang-limit": line.extra.get("hang_limit", "not given"),
    }


def _endpoint(line: Line, is_static: bool) -> Address:
    if is_static and not line.rdzv_endpoint:
        port = STATIC_PORT if line.master_port is None else line.master_port
        return _with_port(line.master_addr, port, "--master-addr and --master-port")
    port = STATIC_PORT if is_static else C10D_PORT
    return _with_port(line.rdzv_endpoint.strip() or "localhost", port, "--rdzv-endpoint")


def _with_port(text: str, port: int, option: str) -> Address:
    if text.count(":") > 1 and not text.startswith("["):
        text = f"[{text}]"
    has_port = ":" in text and not text.endswith("]")
    return parse_address(text if has_port else f"{text}:{port}", option)


def _take_number(conf: dict[str, str], key: str, default: float) -> float:
    text = conf.pop(key, str(default))
    try:
        number = float(text)
    except ValueError:
        number = math.nan
    if not 0 < number < math.inf:
        raise ConfigError(f"--rdzv-conf {key} must be a number above 0, not {text!r}.")
    return number


def _take_flag(conf: dict[str, str], key: str) -> bool | None:
    if (text := conf.pop(key, None)) is None:
        return None
    if text.lower() not in (*_YES, *_NO):
        raise ConfigError(f"--rdzv-conf {key} must be 1 or 0, not {text!r}.")
    return text.lower() in _YES
