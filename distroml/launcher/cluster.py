"""The launcher's interface to its cluster. ``rendezvous`` extends it to several hosts."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from distroml.errors import ConfigError, Unavailable
from distroml.security.tokens import new_token

if TYPE_CHECKING:
    from distroml.client.blocking import Client
    from distroml.client.types import JobView
    from distroml.launcher.rendezvous.notes import Trail

SUBMIT_RETRIES = 30

KEY_VARIABLE: Final = "DISTROML_RUN_KEY"
"""The environment variable that holds the hosts' shared key. Ranks do not inherit it."""


class NoRendezvous(ConfigError):
    """The options, the key or the endpoint allow no rendezvous. A run on a single host can do without one."""


class OtherCommands(Exception):
    """The launchers that a scheduler has started together have different commands, so they form no run."""


class RendezvousRestart(Exception):
    """This host has lost its cluster, and must return to the rendezvous with a new node."""


class Ended(Exception):
    """The run is over according to the launchers, although this host's node has not seen the job finish.

    Args:
        number: the signal that this host's ranks get.
    """

    def __init__(
        self, exit_code: int, reason: str, number: signal.Signals = signal.SIGTERM
    ) -> None:
        super().__init__(reason)
        self.exit_code, self.number = exit_code, number


@dataclass(frozen=True, kw_only=True)
class Allotment:
    """What a scheduler has settled for a launcher, beyond its options. By default, that is nothing."""

    cpus: Sequence[tuple[int, ...]] = ()
    """The CPUs of each local rank, if the scheduler has started a task for each."""
    variables: Sequence[Mapping[str, str]] = ()
    """The variables in which each of these tasks differs from the launcher."""
    aliases: Mapping[str, str] = field(default_factory=dict)
    """The scheduler's variables that must follow the rank, each with the variable of torchrun whose value it gets."""
    command: str = ""
    """A digest that all launchers must have in common, if no option says that they belong together."""
    has_all_hosts: bool = False
    """Whether all launchers were started at once, so that none will come to replace a lost one."""
    shares_output: bool = False
    """Whether all launchers print to the same file, so that only one should tell what concerns the whole run."""
    may_lose_host: bool = False
    """Whether the run can finish without a launcher, whose task then needs to learn of that."""
    trail: Trail | None = None
    """Where the launcher leaves word of its run for that task."""


@dataclass(frozen=True)
class Host:
    """A launcher's local host: its private directory, number of ranks and environment."""

    directory: Path
    """The launcher's private directory, readable only by this user and removed on exit."""
    ranks: int
    environ: Mapping[str, str]
    cpus: Sequence[tuple[int, ...]] = ()
    """The CPUs of each local rank, if the ranks are bound."""
    allotment: Allotment = field(default_factory=Allotment)


class LocalHost(Protocol):
    """What a cluster of several hosts can ask of the local one."""

    def wake(self) -> None:
        """Have the cluster checked soon. Any thread may call this."""

    def restart_node(self, settings: Mapping[str, Any]) -> None:
        """Replace the node by one with these cluster settings, which keeps its workers."""

    def suspend_ranks(self, is_suspended: bool) -> None:
        """Suspend the ranks, or resume those that were suspended."""

    def note_silence(self) -> None:
        """Let the ranks know that another host with ranks is silent now."""


@dataclass(kw_only=True)
class Cluster:
    """A launcher's single-host cluster, with hooks that the multi-host ``Member`` overrides."""

    run_id: str
    """The value of ``TORCHELASTIC_RUN_ID``."""
    settings: dict[str, Any] = field(default_factory=dict)
    """Settings of this host's node. They override the launcher's."""
    variables: dict[str, str] = field(default_factory=dict)
    """Default environment variables for the ranks. The user's own take precedence."""
    token: str = field(default_factory=new_token)
    """The admin token of the node's API."""
    store: tuple[str, int] | None = None
    """``MASTER_ADDR`` and ``MASTER_PORT`` while rank 0 is on this host; None leaves both to the node."""

    key: str = field(default_factory=new_token)
    """A text that only the hosts of this run have in common."""
    rank_counts: range | None = None
    """The numbers of ranks with which the job may run, if it is not only this host's."""

    @property
    def is_large(self) -> bool:
        """Whether the local node has only its own ranks' reports, and must fetch the others when it is asked."""
        return False

    def attach(self, local: LocalHost) -> None:
        """Take the handle on this host's node and ranks. It is called before ``submit``."""

    def submit(self, client: Client, document: dict[str, Any]) -> str:
        """Submit the job idempotently, and return its id."""
        for _ in range(SUBMIT_RETRIES):
            with contextlib.suppress(Unavailable):  # the node may still wait for a busy disk
                return client.submit(document, key="launcher")["job_id"]
        return client.submit(document, key="launcher")["job_id"]

    def check(self, client: Client, job: JobView | None) -> None:
        """Raise ``DistroMLError``, ``Ended`` or ``RendezvousRestart`` if the launcher should stop waiting for the job.

        ``job`` is ``None`` if the node did not respond.
        """

    def has_other_narrator(self, client: Client) -> bool:
        """Return whether another launcher prints the run's news to the same file as this one."""
        return False

    def signalled(self, number: signal.Signals) -> None:
        """Tell the other hosts of a signal, before this host's ranks get it."""

    def fail(self, reason: str) -> None:
        """Tell the other hosts that the run ends, before this host's ranks do."""

    def awaits_spares(self, client: Client) -> bool:
        """Return whether this host's ranks should train on after SIGTERM, because spares are not yet warm for them."""
        return False

    def leave(self, client: Client, job: JobView | None, exit_code: int) -> None:
        """Block until this host's node can safely be killed. ``job`` is ``None`` if the job has not finished."""

    def close(self) -> None:
        """Release the resources used to communicate with other hosts."""
