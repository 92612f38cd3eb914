"""The rendezvous entry point, which waits to join a run and derives the local node's settings from it."""

from __future__ import annotations

import contextlib
import resource
import secrets
import signal
import time
from typing import Any, Final

from distroml.common.files import write_durably
from distroml.consensus.transport.frames import Address
from distroml.errors import ConfigError, Unavailable
from distroml.launcher import one_host
from distroml.launcher.cluster import (
    Cluster,
    Ended,
    Host,
    NoRendezvous,
    OtherCommands,
    RendezvousRestart,
)
from distroml.launcher.console import say
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.member import POLL_S, Displaced, Member
from distroml.launcher.rendezvous.messages import Peer, Run, Status
from distroml.launcher.rendezvous.notes import Notes
from distroml.launcher.rendezvous.options import Options, beyond_limits, options_of
from distroml.launcher.rendezvous.quorum.labels import LABELS_VARIABLE, labels_of, location_in
from distroml.launcher.rendezvous.transport.calls import OTHER_FILES, StatusExchange
from distroml.launcher.rendezvous.transport.keys import Access, access_of
from distroml.launcher.rendezvous.transport.pace import Pace
from distroml.launcher.rendezvous.uniqueness import command_of
from distroml.launcher.rendezvous.waits import Wait
from distroml.launcher.signals import Signalled
from distroml.model.nodes.locations import NOWHERE, Location
from distroml.model.nodes.names import private_name
from distroml.node.config.own_name import host_name
from distroml.spec.frameworks.torchrun import Line

FILES_PER_HOST: Final = 4
"""The links between a voter's node and each other node."""


def meet(line: Line, host: Host, after: RendezvousRestart | None = None) -> Cluster:
    """Create a run with the other hosts or join their existing one, and return its cluster.

    Args:
        after: the reason this launcher left its previous cluster, if any.

    Raises:
        NoRendezvous: the key or the options are invalid, or the endpoint serves another job.
        ConfigError: the key or the options differ from those of the other hosts, or the run would be too large.
        Unavailable: the other hosts did not arrive in time.
        Ended: the run that this launcher was cut off from has finished.
        OtherCommands: the launchers were required to have the same command, and do not.
    """
    allotment = host.allotment
    try:
        options = options_of(line, has_all_hosts=allotment.has_all_hosts)
        access = access_of(line, host, options.endpoint.host)
    except ConfigError as error:
        raise NoRendezvous(error.detail) from None
    if why := beyond_limits(options, host.ranks):
        raise ConfigError(why)
    if options.unknown and after is None:
        say(f"--rdzv-conf {', '.join(options.unknown)} has no effect")
    notes = Notes(host.environ, options, allotment.trail)
    lost = after if isinstance(after, Displaced) else None
    with contextlib.ExitStack() as stack:
        contact, for_node = (
            stack.enter_context(network.bound(access.only_at, 0)) for _ in range(2)
        )
        peer = Peer(
            name=private_name(host_name(), options.node_rank, secrets.token_bytes(3)),
            host=host_name(),
            ranks=host.ranks,
            node_rank=options.node_rank,
            started_at=time.time(),
            address=access.only_at or options.local_addr,
            port=contact.getsockname()[1],
            node_port=for_node.getsockname()[1],
            location=_location(host),
        )
        words = [allotment.command] if allotment.command else [line.script, *line.script_args]
        status = Status(
            peer=peer,
            terms=options.terms,
            command=command_of(words, peer.host, access.key),
            lost_job=lost.lost_job if lost else "",
        )
        former = lost.run if lost else notes.voters.read()
        hints = (*notes.contacts.read(), *(lost.hints if lost else ()))
        knowledge = RendezvousState(options, status, former, hints)
        calls = stack.enter_context(
            contextlib.closing(StatusExchange(knowledge, access, contact, say))
        )
        run = _admitted(calls, options)
        if calls.status.votes and after is None:
            _warn_of_open_files(run.size)
        if allotment.command and run.command != status.command:
            _await_admissions(calls, options)
            raise OtherCommands
        security = _link_security(access, host)
        member = Member(
            lambda status: _node_settings(status, options, access) | security,
            access.admin_token(run.job_key),
            options,
            calls,
            notes,
            stack.pop_all(),
            shares_output=allotment.shares_output,
        )
    if options.most > 1:
        member.variables = network.gloo_variables(calls.status.peer.address)
    else:  # all ranks are on this host, and meet as they do without spares
        member.store = one_host.store_address(line)[0], 0
    return member


def _warn_of_open_files(hosts: int) -> None:
    """Say so if this host's node, as a voter, could not link to all hosts."""
    most, needed = (
        resource.getrlimit(resource.RLIMIT_NOFILE)[1],
        FILES_PER_HOST * hosts + OTHER_FILES,
    )
    if most != resource.RLIM_INFINITY and most < needed:
        say(
            f"{hosts:,} hosts need about {needed:,} open files on each voter, but the hard limit here is {most:,}, "
            "so some may not join. Raise 'ulimit -Hn' on all hosts"
        )


def _location(host: Host) -> Location:
    try:
        return location_in(host.environ)
    except ConfigError as error:
        say(f"{LABELS_VARIABLE} has no effect. {error.detail}")
        return NOWHERE


def _admitted(calls: StatusExchange, options: Options) -> Run:
    """Wait until this launcher has joined a run, and return it."""
    wait = Wait(options.join_timeout_s, "join_timeout")
    try:
        while True:
            with calls.knowledge() as state:
                status, error, what = state.status, state.error, state.waits_for
                is_endpoint_taken = state.is_endpoint_taken
            if status.run:
                return status.run
            if status.end:
                if status.end.is_interrupt:
                    calls.interrupt()  # the endpoint passes it on
                raise Ended(status.end.exit_code, status.end.reason)
            if error:
                raise NoRendezvous(error) if is_endpoint_taken else ConfigError(error)
            if why := wait.overdue(what):
                raise Unavailable(why)
            time.sleep(POLL_S)
    except Signalled as received:
        if received.number == signal.SIGINT:
            calls.interrupt()
        raise


def _await_admissions(calls: StatusExchange, options: Options) -> None:
    """Stay until the endpoint has shown the run to all launchers, so that each sees that their commands differ."""
    wait, admitted = Wait(options.close_timeout_s), set[str]()
    while calls.status.listens and len(admitted) < options.most - 1:
        with calls.knowledge() as state:
            admitted.update(state.uninformed(time.monotonic()))
        if wait.overdue("the other hosts", quietly=True):
            break
        time.sleep(POLL_S)
    time.sleep(4 * Pace(calls.status.crowd).pause_s)


def _node_settings(member: Status, options: Options, access: Access) -> dict[str, Any]:
    peer, run = member.peer, member.run
    assert run is not None
    everywhere = "::" if network.is_ipv6(peer.address) else "0.0.0.0"
    silence_ms = round(options.node_timeout_s * 1000)
    settings = {
        "name": peer.name,
        "cluster_id": run.cluster_id,
        "listen": str(Address(access.only_at or everywhere, peer.node_port)),
        "whole_nodes": True,
        "node_timeout_ms": silence_ms,
        "link_timeout_ms": silence_ms,
        # Without a quorum the launcher must still see its own ranks, or it would wait for those that have ended.
        "stale_reads_ms": 30 * 86_400_000,
        "labels": ",".join(f"{name}={value}" for name, value in labels_of(peer).items()),
    }
    if peer in run.founders:
        return settings | {"peers": _listed(run.founders)}
    return settings | {"join": _listed(run.voters), "advertise": str(peer.link)}


def _listed(peers: tuple[Peer, ...]) -> str:
    return ",".join(f"{peer.name}={peer.link}" for peer in peers)


def _link_security(access: Access, host: Host) -> dict[str, Any]:
    if not access.key:
        return {"insecure": True}
    path = host.directory / "cluster.key"
    write_durably(path, access.key.hex().encode(), mode=0o600, overwrite=True)
    return {"cluster_key_file": str(path)}
