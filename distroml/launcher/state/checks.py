"""The checks of a directory whose state a run would load. Each raises ``Ended`` unless the user has confirmed it."""

from __future__ import annotations

import shlex
from contextlib import suppress
from typing import Final, NamedTuple

from distroml.errors import CorruptCheckpoint, StoreError
from distroml.launcher.cluster import Ended
from distroml.launcher.console import USAGE_EXIT, say
from distroml.launcher.state import arguments, changes, privacy
from distroml.runtime.checkpoint.kept.folder import StateFolder, folder_at, in_parallel
from distroml.runtime.checkpoint.kept.format import State
from distroml.runtime.storage.stores.interface import MissingFile
from distroml.spec.frameworks.torchrun import Line

AFRESH: Final = "To start afresh, name another --state-dir, or delete this one."


class Directory(NamedTuple):
    """A directory that an option names."""

    folder: StateFolder
    option: str
    given: str

    def __str__(self) -> str:
        return f"{self.option} {self.given}"

    @property
    def is_source(self) -> bool:
        """Whether the run only copies a state from it, and must leave it untouched."""
        return self.option != "--state-dir"


def opened(option: str, given: str) -> Directory:
    """Open a directory, or raise ``StoreError`` without repeating its URL, which may be refused for a credential."""
    try:
        return Directory(folder_at(given), option, given)
    except StoreError as error:
        raise StoreError(f"{option} cannot be used: {error.detail}") from None


def check_readable(directory: Directory) -> None:
    """Refuse states that this user cannot read."""
    if (root := directory.folder.root) and (closed := privacy.closed_folder(root)):
        raise Ended(USAGE_EXIT, f"{directory} cannot be read: {closed}.")


def check_access(line: Line, directory: Directory) -> None:
    """Refuse states that this user cannot read, or that a stranger can write."""
    if (root := directory.folder.root) is None:
        return
    check_readable(directory)
    opening = privacy.open_to_strangers(root, line.script, may_write=not directory.is_source)
    if opening and line.extra.get("accept_changes"):  # which may have been given for another reason
        say(f"--accept-changes trusts {directory}, although {opening}")
    elif opening:
        raise Ended(
            USAGE_EXIT,
            f"{directory} is not loaded, since {opening}, and a state can run any code. If you trust it, add "
            f"--accept-changes, or make it yours alone: chown its files, and run 'chmod go-rwx {shlex.quote(str(root))}/{{states,packs}}'.",
        )


def check_arguments(line: Line, directory: Directory, state: State, host_ranks: int = 1) -> None:
    """Refuse a state that a command with other arguments has written.

    Hosts may have different arguments, so any rank's will do. Those that most likely fit are read first.
    """
    own, kept = arguments.of_line(line), dict[tuple[str, ...], None]()

    def read(rank: int) -> None:
        with suppress(CorruptCheckpoint):  # the ranks report it
            words = directory.folder.open(state, rank).header.origin.arguments
            kept[tuple(arguments.masked(words))] = None

    everyone = range(state.rank_count)
    for ranks in ([0], [line.node_rank * host_ranks % state.rank_count], everyone):
        if line.extra.get("accept_changes") or tuple(own) in kept:
            return
        try:
            in_parallel(read, ranks)
        except MissingFile:  # a run has replaced the state meanwhile
            return
    check_same(line, directory, state, changes.in_arguments(sorted(kept) or [own], own))


def check_same(line: Line, directory: Directory, state: State | None, change: str) -> None:
    """Refuse a state, or a finished run without one, if ``change`` says how its command differs."""
    if change and not line.extra.get("accept_changes"):
        has = f"the state of step {state.name.step}" if state else "the finished run"
        anyway = "To continue from it anyway, add --accept-changes. " if state else ""
        afresh = "" if directory.is_source else AFRESH
        raise Ended(USAGE_EXIT, f"{directory} has {has} of another command: {change}. {anyway}{afresh}".strip())  # fmt: skip
