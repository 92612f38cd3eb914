"""Pure rules that keep one job from running twice, with two commands, or with one node rank on two hosts."""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from distroml.launcher.rendezvous.messages import Command, Run, Status
from distroml.launcher.rendezvous.options import difference
from distroml.launcher.rendezvous.roster import Heard

MAX_WORDS: Final = 512
"""The number of words that are compared one by one. All further ones share a digest."""
_LAST: Final = "end"


def command_of(words: Sequence[str], host: str, key: bytes) -> Command:
    """Return the digests by which hosts compare their commands without revealing them.

    A word that contains the host's name is expected to differ elsewhere, and is left out.
    """
    own = re.compile(rf"(?<![A-Za-z0-9]){re.escape(host.partition('.')[0])}(?![A-Za-z0-9])")
    rest = ["\0".join(words[MAX_WORDS:])] if len(words) > MAX_WORDS else []
    digests = (
        "" if own.search(word) else hmac.digest(key, os.fsencode(word), "sha256")[:4].hex()
        for word in (*words[:MAX_WORDS], *rest)
    )
    return (*digests, _LAST)


def common_to(commands: Sequence[Command]) -> Command:
    """Return the words that all commands have. If their lengths differ, only their common beginning counts."""
    common = [words[0] if len(set(words)) == 1 else "" for words in zip(*commands, strict=False)]
    is_aligned = len(set(map(len, commands))) == 1
    return tuple(common if is_aligned else common[: common.index("")])


def differing_word(command: Command, other: Command) -> str:
    """Name the first word in which two commands differ, or return an empty string."""
    for position, words in enumerate(zip(command, other, strict=False)):
        if all(words) and words[0] != words[1]:
            return f"argument {position} of the script" if position else "the script"
    return ""


def misfit(launcher: Status, member: Status) -> str:
    """Return why a launcher was started for another job than a member's run, or an empty string."""
    assert member.run is not None
    word = differing_word(launcher.command, member.run.command)
    return difference(launcher.terms, member.terms) or (word and f"{word} differs")


def are_apart(first: Status, second: Status) -> bool:
    """Return whether two waiting launchers are known to belong to different jobs, and not just to different hosts."""
    return any(
        status.other_command and not differing_word(other.command, status.other_command)
        for status, other in ((first, second), (second, first))
    )


class Claim(NamedTuple):
    """The objection to a launcher's node rank. At most one of the fields is set."""

    refusal: str = ""
    waits_for: str = ""


def claim_of(caller: Heard, others: Iterable[Heard], most: int) -> Claim:
    """Decide whether a launcher may have its node rank.

    Of two living launchers, the one with ranks keeps it, then a member, then the older one. A rival that has not been
    heard since the caller came may be its dead predecessor, so the caller waits until that is known.
    """
    peer = caller.status.peer
    stronger = [
        other
        for other in others
        if peer.node_rank is not None
        and other.status.peer.node_rank == peer.node_rank
        and _precedence(other.status) > _precedence(caller.status)
    ]
    if not stronger:
        return Claim()
    rival = max(stronger, key=lambda other: other.last_s)
    host = rival.status.peer.host
    if rival.last_s <= caller.first_s:
        return Claim(waits_for=f"the launcher with --node-rank {peer.node_rank} on {host} to leave")
    if caller.status.generation is not None:
        return Claim(refusal=f"A launcher on {host} has taken over --node-rank {peer.node_rank}.")
    return Claim(
        refusal=f"--node-rank {peer.node_rank} was also given on {host}. Give each host its own; those from {most} on "
        "are spares."
    )


def _precedence(status: Status) -> tuple[bool, bool, float, str]:
    trains = status.has_ranks and status.has_quorum
    return trains, status.run is not None, -status.peer.started_at, status.peer.name


def must_yield(own: Status, other: Status) -> bool:
    """Return whether a member's run must end, because another run with the same id exists.

    Both runs reach the same answer without agreeing on it: a revived cluster prevails over the one that it continues,
    and an older run over a younger one. The exception is a run without enough hosts whose job was started again with
    another command.
    """
    assert own.run is not None
    assert other.run is not None
    if own.run.job_key == other.run.job_key:
        return _timeline(own.run) < _timeline(other.run)
    is_older = (own.run.began_at, own.run.job_key) < (other.run.began_at, other.run.job_key)
    older = own if is_older else other
    differs = own.terms != other.terms or differing_word(own.run.command, other.run.command)
    return is_older == bool(differs and older.is_short)


def _timeline(run: Run) -> tuple[int, str]:
    return run.revivals, run.cluster_id
