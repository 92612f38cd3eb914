"""Cloud-independent handling of the leader's calls to create, list and terminate hosts."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, Final, Protocol

import msgspec
from msgspec import Struct

from distroml.common.decoders import decode_json
from distroml.errors import ConfigError
from distroml.model.nodes.pools import NAME_PATTERN
from distroml.model.nodes.provider_calls import VERSION, Answer, Call, HostAnswer, HostRequest

CLUSTER_TAG, POOL_TAG, HOST_TAG = "distroml-cluster", "distroml-pool", "distroml-host"
POOLS_KEY: Final = "voters/pools.json"
VERDICT_S: Final = 40.0
"""How long to poll a creation. GCP and Azure accept it first and report a shortage later."""
POLL_S: Final = 2.0
MAX_MESSAGE_CHARACTERS: Final = 400

_VARIABLE: Final = re.compile(r"DISTROML_[A-Z0-9_]+")


class CloudRequestFailed(Exception):
    """A cloud request failed with an unknown outcome, so the call must be retried."""


class Pool(Struct, frozen=True):
    """The configuration of a pool's hosts, as written by Terraform."""

    zone_label: str
    script: str
    machine: dict[str, Any]
    """The cloud-specific machine description or template reference."""


class CloudHost(Struct, frozen=True):
    """An existing cloud machine that is tagged as belonging to this cluster and pool."""

    name: str
    id: str
    is_settled: bool = True
    """Whether creation is known to have succeeded."""
    is_leaving: bool = False
    """Whether the machine is shutting down, either to be deleted or merely stopped."""


class Cloud(Protocol):
    """The cloud operations on the hosts of one pool.

    Each method raises ``CloudRequestFailed`` if its outcome is unknown.
    """

    def read(self, key: str) -> bytes:
        """Return the contents of a file in the bucket where Terraform stores the cluster's setup."""

    def hosts(self) -> list[CloudHost]:
        """List all of the pool's machines. Raise rather than return a partial list."""

    def create(self, name: str, machine: dict[str, Any], script: str) -> HostAnswer:
        """Create the host ``name`` from the pool's ``machine`` description, with a startup ``script``.

        This is idempotent, even while an earlier request is in progress.
        """

    def terminate(self, host: CloudHost) -> HostAnswer:
        """Delete a machine together with its disk and IP address."""


def check(call: Call, cluster_id: str) -> None:
    """Raise ConfigError if a call has the wrong version or cluster, or an invalid name.

    Names are validated because they are inserted into URLs and shell scripts.
    """
    if call.version != VERSION:
        raise ConfigError(f"the call has version {call.version}, not {VERSION}; upgrade this node.")
    if call.cluster_id != cluster_id:
        raise ConfigError(f"--config is for cluster '{cluster_id}', not '{call.cluster_id}'.")
    if not re.fullmatch(NAME_PATTERN, call.pool.name):
        raise ConfigError(f"{call.pool.name!r} is not the name of a pool.")
    for host in call.hosts:
        if not re.fullmatch(rf"{call.pool.name}-[0-9a-f]{{8}}", host.name):
            raise ConfigError(f"{host.name!r} is not the name of a host of '{call.pool.name}'.")
        if wrong := [name for name in host.environment if not _VARIABLE.fullmatch(name)]:
            raise ConfigError(f"{wrong[0]!r} of host {host.name} is not a setting of a node.")


def answer(call: Call, cloud: Cloud, warn: Callable[[str], None]) -> Answer:
    """Execute a provider call and return each host's outcome, omitting unknown outcomes.

    Raises:
        ConfigError: Terraform has no such pool, or has it in another zone.
        CloudRequestFailed: no outcome is known.
    """
    machines = cloud.hosts()
    if call.action == "list":
        return Answer(
            hosts=tuple(_existing(machine) for machine in machines if not machine.is_leaving)
        )
    pool = _pool_of(call, cloud) if call.action == "create" else None

    def serve(host: HostRequest) -> HostAnswer:
        matching = [machine for machine in machines if machine.name == host.name]
        if pool is None:
            refusals = [
                result for result in map(cloud.terminate, matching) if result.state != "gone"
            ]
            return refusals[0] if refusals else HostAnswer(name=host.name, state="gone")
        if matching and matching[0].is_settled:
            return _existing(matching[0])
        return cloud.create(host.name, pool.machine, script_for(host, pool))

    return Answer(hosts=_each([partial(serve, host) for host in call.hosts], warn))


def script_for(host: HostRequest, pool: Pool) -> str:
    """Return the pool's startup script, extended to export the host's variables and zone label."""
    labels = host.environment.get("DISTROML_LABELS", "").split(",")
    others = [label for label in labels if label and label.partition("=")[0] != "zone"]
    variables = host.environment | {
        "DISTROML_NAME": host.name,
        "DISTROML_LABELS": ",".join([*others, f"zone={pool.zone_label}"]),
    }
    interpreter, _, rest = pool.script.partition("\n")
    exports = [f"export {name}={shlex.quote(value)}" for name, value in sorted(variables.items())]
    return "\n".join([interpreter, *exports, rest])


def tags_of(cluster_id: str, pool: str, host: str) -> dict[str, str]:
    return {CLUSTER_TAG: cluster_id, POOL_TAG: pool, HOST_TAG: host}


def host_in(tags: dict[str, str], cluster_id: str, pool: str) -> str:
    """Return the host name in a machine's tags, or "" if the machine is not in this pool."""
    is_ours = (tags.get(CLUSTER_TAG), tags.get(POOL_TAG)) == (cluster_id, pool)
    return tags.get(HOST_TAG, "") if is_ours else ""


def refusal(name: str, code: str, message: str, *, is_shortage: bool = False) -> HostAnswer:
    """Return the outcome for a host whose creation or termination the cloud has rejected."""
    text = f"{code}: {message}"[:MAX_MESSAGE_CHARACTERS]
    return HostAnswer(name=name, state="no_capacity" if is_shortage else "failed", message=text)


def _existing(host: CloudHost) -> HostAnswer:
    return HostAnswer(name=host.name, state="exists", id=host.id)


def _pool_of(call: Call, cloud: Cloud) -> Pool:
    """Fetch the pool's configuration from the setup bucket, and check its zone.

    It is not cached, so a change in Terraform needs no restart.
    """
    try:
        pools = decode_json(cloud.read(POOLS_KEY), type=dict[str, Pool])
    except msgspec.DecodeError as error:
        raise ConfigError(f"{POOLS_KEY} cannot be used: {error}. Run 'terraform apply'.") from None
    name = call.pool.name
    if name not in pools:
        raise ConfigError(
            f"Terraform's variable 'pools' has no '{name}', only: {', '.join(pools) or 'none'}. "
            "Add it, and run 'terraform apply'."
        )
    zone = pools[name].zone_label
    if (promised := call.pool.labels.get("zone", zone)) != zone:
        raise ConfigError(
            f"pool '{name}' has the label zone={promised}, but Terraform puts its hosts into {zone}; "
            "change one of them."
        )
    return pools[name]


def _each(
    tasks: Sequence[Callable[[], HostAnswer]], warn: Callable[[str], None]
) -> tuple[HostAnswer, ...]:
    """Run tasks concurrently and return the known outcomes.

    Warn about each unknown outcome, or raise ``CloudRequestFailed`` if all are unknown.
    """
    with ThreadPoolExecutor(max(1, len(tasks))) as threads:
        futures = [threads.submit(task) for task in tasks]
    answers, unknown = [], []
    for future in futures:
        try:
            answers.append(future.result())
        except CloudRequestFailed as error:
            unknown.append(error)
    if unknown and not answers:
        raise unknown[0]
    for failure in unknown:
        warn(str(failure))
    return tuple(answers)
