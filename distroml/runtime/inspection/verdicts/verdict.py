"""A verdict, and the setting in which it is worded."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from distroml.common.text.quantities import first_of, numbered
from distroml.model.nodes.names import host_of
from distroml.spec import JobSpec

MAX_NAMED_HOSTS: Final = 3


class VerdictKind(StrEnum):
    """The cause that a verdict names."""

    EXCEPTION = "exception"
    EXIT = "exit"
    KILLED = "killed"
    OUT_OF_MEMORY = "out_of_memory"
    DISK_FULL = "disk_full"
    CRASH = "crash"
    DEVICE = "device"
    NETWORK = "network"
    HOST_LOST = "host_lost"
    HANG = "hang"
    NOT_FINITE = "not_finite"
    SLOW_RANK = "slow_rank"
    REPLICAS = "replicas"
    """The ranks do not train the same model."""
    DATA = "data"
    """The ranks or the epochs repeat each other's batches."""
    ROUNDING = "rounding"
    PLANNED = "planned"
    """Nothing is at fault: a host left on purpose, or the run grows."""
    OTHER = "other"


class Verdict(Struct, frozen=True, kw_only=True):
    """An explanation of a failure or a warning for people. Its wording may change between versions."""

    kind: VerdictKind
    ranks: Annotated[
        tuple[int, ...], Meta(description="ranks at fault; empty if the evidence does not decide")
    ] = ()
    hosts: Annotated[tuple[str, ...], Meta(description="hosts of these ranks")] = ()
    summary: Annotated[str, Meta(description="one clause that names rank, host and cause")]
    evidence: Annotated[
        tuple[str, ...],
        Meta(
            description="lines that support the summary, the most important first; a line that begins with two spaces "
            "is a quotation, a stack frame or a chart, and is not to be wrapped"
        ),
    ] = ()
    advice: Annotated[str, Meta(description="what to do; may be empty")] = ""
    echoes: Annotated[
        tuple[int, ...],
        Meta(
            description="ranks whose connection errors and timeouts were seen, and only follow from this failure"
        ),
    ] = ()


class Setting(Struct, frozen=True, kw_only=True):
    """What a verdict needs to know about a job besides the evidence."""

    spec: JobSpec
    nodes: Mapping[int, str]
    """The node of each rank in the generation concerned, as far as it is known."""
    launcher_host: str = ""
    """This host's name under ``distroml-run``, whose options differ from those of ``submit``; else empty."""

    @property
    def is_launched(self) -> bool:
        """Whether the job runs under ``distroml-run``."""
        return bool(self.launcher_host)

    def host(self, node: str) -> str:
        """Return a node's name as the job's user knows it."""
        return host_of(node, self.launcher_host) if self.is_launched else node

    def hosts(self, ranks: Collection[int]) -> tuple[str, ...]:
        """Return the hosts of ``ranks``, each once."""
        nodes = dict.fromkeys(self.nodes[rank] for rank in sorted(ranks) if rank in self.nodes)
        return tuple(map(self.host, nodes))

    def who(self, ranks: Collection[int]) -> str:
        """Name ranks with their hosts, as in ``rank 1 on host gpu7`` or ``ranks 0-3 on hosts a, b``."""
        hosts = self.hosts(ranks)
        where = f" on host{'s'[: len(hosts) > 1]} {first_of(hosts, MAX_NAMED_HOSTS)}"
        return numbered("rank", ranks) + (where if hosts else "")

    def verdict(
        self,
        kind: VerdictKind,
        ranks: Collection[int],
        summary: str,
        evidence: Collection[str] = (),
        advice: str = "",
    ) -> Verdict:
        """Return a verdict against ``ranks``, or against nobody if there are none."""
        return Verdict(
            kind=kind,
            ranks=tuple(sorted(ranks)),
            hosts=self.hosts(ranks),
            summary=summary,
            evidence=tuple(evidence),
            advice=advice,
        )
