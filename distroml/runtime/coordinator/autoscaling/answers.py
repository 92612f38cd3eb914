"""Construction of provider calls, and translation of their responses into commands. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Set
from typing import Final

from msgspec.structs import replace

from distroml.common.rings import ring_slice
from distroml.common.text.printable import printable
from distroml.model.commands.pools import AdoptHosts, MoveHosts, NotePool
from distroml.model.nodes.pools import MAX_HOSTS, HostStatus, Pool, is_host_name
from distroml.model.nodes.provider_calls import (
    MAX_HOSTS_PER_CALL,
    Action,
    Answer,
    Call,
    HostRequest,
    PoolShape,
)

MAX_MESSAGE_CHARACTERS: Final = 500
MAX_ID_CHARACTERS: Final = 256
MAX_STRAYS: Final = 32
_S = HostStatus


def call_of(
    action: Action, pool: Pool, *, cluster_id: str, join: str, voters: Set[str], turn: int = 0
) -> Call | None:
    """Build the provider call for an action, or return None if no host needs that action.

    Args:
        join: the voters' addresses, through which new hosts join the cluster.
        turn: the retry number. It rotates the batch of hosts, so that hosts which always fail do not block the others.
    """
    status = {"create": _S.REQUESTED, "terminate": _S.TERMINATING}.get(action)
    names = [name for name in pool.having(status) if name not in voters] if status else []
    names = [name for name in names if not pool.hosts[name].only_copy]
    if status and not names:
        return None
    names = ring_slice(names, turn * MAX_HOSTS_PER_CALL, MAX_HOSTS_PER_CALL)
    settings = pool.settings
    common = {
        "DISTROML_CLUSTER_ID": cluster_id,
        "DISTROML_JOIN": join,
        "DISTROML_SLOTS": str(settings.slots),
        "DISTROML_LABELS": ",".join(f"{name}={value}" for name, value in pool.labels.items()),
    }
    return Call(
        action=action,
        cluster_id=cluster_id,
        pool=PoolShape(
            name=pool.name,
            slots=settings.slots,
            gpus=settings.gpus,
            gpu_model=settings.gpu_model,
            labels=settings.labels,
        ),
        hosts=tuple(
            HostRequest(name=name, environment={"DISTROML_NAME": name, **common})
            if action == "create"
            else HostRequest(name=name)
            for name in names
        ),
    )


def outcome_of(pool: Pool, call: Call, answer: Answer) -> tuple[list[MoveHosts | NotePool], str]:
    """Return the commands that record a provider's response, and the reason to retry, if any.

    Args:
        pool: the pool's state before the call.
    """
    if call.action == "list":
        return _listed(pool, {host.name for host in answer.hosts if host.state == "exists"}), ""
    reported = {host.name: host for host in answer.hosts}
    done: dict[str, str] = {}
    refused: defaultdict[str, list[str]] = defaultdict(list)
    trouble = ""
    for name in (host.name for host in call.hosts):
        host = reported.get(name)
        if host is None:
            trouble = f"the provider's answer to {call.action} leaves out {name}"
        elif host.state == ("exists" if call.action == "create" else "gone"):
            done[name] = printable(host.id[:MAX_ID_CHARACTERS])
        elif call.action == "create" and host.state != "gone":
            cause = "has no capacity" if host.state == "no_capacity" else "refuses"
            refused[_with_message(f"the provider {cause}", host.message)].append(name)
        else:
            trouble = _with_message(f"{call.action} of {name}: {host.state}", host.message)
    commands: list[MoveHosts | NotePool] = [
        _move(pool, names, _S.REQUESTED, _S.TERMINATING, reason, failed=True)
        for reason, names in refused.items()
    ]
    if done:
        is_create = call.action == "create"
        transition = (_S.REQUESTED, _S.STARTING) if is_create else (_S.TERMINATING, _S.TERMINATED)
        commands.append(replace(_move(pool, list(done), *transition, ""), provider_ids=done))
    return commands, trouble


def adoption_of(pool: Pool, answer: Answer) -> AdoptHosts:
    """Build the command by which a pool restored from a backup adopts the hosts that its provider lists.

    Hosts whose names do not follow the pool's pattern are not adopted.
    """
    hosts = [
        host
        for host in answer.hosts
        if host.state == "exists" and is_host_name(pool.name, host.name)
    ]
    ids = {host.name: printable(host.id[:MAX_ID_CHARACTERS]) for host in hosts[:MAX_HOSTS]}
    return AdoptHosts(pool=pool.name, provider_ids=ids)


def _listed(pool: Pool, existing: set[str]) -> list[MoveHosts | NotePool]:
    """Return commands that terminate again any former hosts in ``existing``, and record unknown hosts."""
    commands: list[MoveHosts | NotePool] = []
    unknown = existing - pool.hosts.keys()
    reason = "the provider still lists it"
    if late := sorted(unknown.intersection(pool.former)):
        commands.append(_move(pool, late, None, _S.TERMINATING, reason))
    if again := sorted(existing.intersection(pool.having(_S.TERMINATED))):
        commands.append(_move(pool, again, _S.TERMINATED, _S.TERMINATING, reason))
    names = sorted(unknown.difference(pool.former))[:MAX_STRAYS]
    if (strays := tuple(printable(name[:MAX_ID_CHARACTERS]) for name in names)) != pool.strays:
        commands.append(NotePool(pool=pool.name, strays=strays))
    return commands


def _move(
    pool: Pool,
    names: list[str],
    was: HostStatus | None,
    status: HostStatus,
    reason: str,
    *,
    failed: bool = False,
) -> MoveHosts:
    return MoveHosts(
        pool=pool.name, hosts=tuple(names), was=was, status=status, reason=reason, failed=failed
    )


def _with_message(text: str, message: str) -> str:
    return f"{text}: {printable(message[:MAX_MESSAGE_CHARACTERS])}" if message else text
