"""Learns a run's outcome over the network, for a process that has outlived its launcher.

The observer calls the members as a launcher does that is leaving. So it is neither counted nor admitted, but the members do not
exit before it has heard the end.
"""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Mapping
from pathlib import Path

from distroml.errors import ConfigError
from distroml.launcher.cluster import Host
from distroml.launcher.rendezvous import network
from distroml.launcher.rendezvous.knowledge import RendezvousState
from distroml.launcher.rendezvous.messages import End, Peer, Status
from distroml.launcher.rendezvous.notes import LastWords, Notes
from distroml.launcher.rendezvous.options import options_of
from distroml.launcher.rendezvous.transport.calls import TICK_S, StatusExchange
from distroml.launcher.rendezvous.transport.keys import access_of
from distroml.model.nodes.names import private_name
from distroml.node.config.own_name import host_name
from distroml.spec.frameworks.torchrun import Line


def has_finished(line: Line, environ: Mapping[str, str], last: LastWords) -> bool:
    """Wait while any member of a line's run answers, and return whether the run has then finished successfully."""
    end = last.end
    with contextlib.suppress(ConfigError, OSError):  # the launcher has reported a bad key
        end = end or _await_end(line, environ, last)
    return end.exit_code == 0 if end else Notes(environ, options_of(line)).success.exists()


def _await_end(line: Line, environ: Mapping[str, str], last: LastWords) -> End | None:
    options = options_of(line)
    access = access_of(line, Host(Path(), 0, environ), options.endpoint.host)
    notes, contact = Notes(environ, options), network.bound(access.only_at, 0)
    peer = Peer(
        name=private_name(host_name(), None, secrets.token_bytes(3)),
        host=host_name(),
        ranks=0,
        address=access.only_at or options.local_addr,
        port=contact.getsockname()[1],
    )
    lost_job = last.run.job_key if last.run else ""
    status = Status(peer=peer, terms=options.terms, is_leaving=True, lost_job=lost_job)
    hints = (*last.hints, *notes.contacts.read())
    knowledge = RendezvousState(options, status, last.run or notes.voters.read(), hints)
    with contextlib.closing(StatusExchange(knowledge, access, contact, lambda _: None)) as calls:
        gives_up_s = time.monotonic() + options.exchange_timeout_s
        while not calls.status.end and (now_s := time.monotonic()) < gives_up_s:
            with calls.knowledge() as state:
                if state.hears_lost_job(now_s):
                    gives_up_s = now_s + options.exchange_timeout_s
            time.sleep(TICK_S)
        if calls.status.end:
            time.sleep(3 * TICK_S)  # in which the members hear that they need not wait
        return calls.status.end
