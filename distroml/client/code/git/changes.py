"""What the job's repository tells of the user's, and what it keeps back. Pure.

It has no contents of unchanged files, which would double the code. Git would need them to compare such a file with the commit,
so its entry in the index says "assume unchanged". That also holds for files that are left out, and for those that a filter
such as LFS has written.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Set
from fnmatch import fnmatchcase
from typing import NamedTuple

from distroml.client.code.git.checkout import Checkout
from distroml.client.code.git.formats import LINK, SUBMODULE, IndexEntry
from distroml.model.trees import parents_of


class Tracked(NamedTuple):
    entries: list[IndexEntry]
    blobs: set[str]
    """The committed and staged versions of changed files, which ``git diff`` reads."""
    withheld: set[str]
    """Those of them that the user may have meant to keep back: the contents of files that are left out or deleted, and
    staged versions that are not on disk."""
    earlier: dict[str, str]
    """The committed versions of shipped files that have changed, by path. No others are uploaded that are not on disk."""


def tracked(
    checkout: Checkout, files: Set[str], left_out: Set[str], submodules: Set[str]
) -> Tracked:
    """The job's index. In it, a file that is left out is as it was committed.

    Args:
        files: those that are shipped.
        left_out: tracked paths that are no part of the code.
        submodules: paths that get a repository of their own, which git can look into.
    """
    committed, status = checkout.commit.files, checkout.status
    index = [
        committed[path]._replace(assume_unchanged=True) for path in left_out & committed.keys()
    ]
    for entry in checkout.index:
        if entry.path not in left_out:
            letters = status.get(entry.path, "  ")
            is_repository = entry.mode == SUBMODULE and entry.path in submodules
            is_as_staged = letters[1] == " " and not is_repository
            index.append(IndexEntry(*entry[:4], is_as_staged, intent_to_add=letters == " A"))
    blobs, private, deleted = set(), set(), set()
    for entry in (*committed.values(), *checkout.index):
        if entry.path in left_out:
            private.add(entry.oid)
        elif entry.path in status and entry.mode != SUBMODULE:
            blobs.add(entry.oid)
            if entry.path not in files:
                deleted.add(entry.oid)
    changed = status.keys() & files
    on_disk = {
        entry.oid
        for entry in checkout.index
        if entry.path in changed and status[entry.path][1] == " " and not entry.assume_unchanged
    }
    earlier = {path: committed[path].oid for path in changed & committed.keys()}
    allowed = (on_disk | (set(earlier.values()) - deleted)) - private
    return Tracked(index, blobs, blobs - allowed, earlier)


def untracked(checkout: Checkout, files: Collection[str]) -> tuple[list[str], set[str]]:
    """The shipped files that git does not know, and the tracked links in whose place a directory is shipped."""
    modes = {entry.path: entry.mode for entry in checkout.index}
    new, links = [], set()
    for path in files:
        if path not in modes:
            above = next((one for one in parents_of(path) if one in modes), "")
            if modes.get(above) == LINK and above not in checkout.status:
                links.add(above)
            elif modes.get(above) != SUBMODULE:
                new.append(path)
    return new, links


def within_budget(sizes: Mapping[str, int], each_bytes: int, total_bytes: int) -> list[str]:
    """The smallest ones, as many as fit."""
    chosen = []
    for size, oid in sorted((size, oid) for oid, size in sizes.items()):
        total_bytes -= size
        if size > each_bytes or total_bytes < 0:
            break
        chosen.append(oid)
    return chosen


def rule_below(line: str, directory: str) -> str | None:
    """A line of a ``.gitignore`` as it reads in a directory further down; None if it says nothing there."""
    if not line.strip() or line.startswith("#"):
        return None
    negation = "!" * line.startswith("!")
    pattern = line.removeprefix(negation)
    if "/" not in pattern.rstrip("/ "):
        return line
    pattern = pattern.removeprefix("/")
    for name in directory.split("/")[:-1]:
        first, _, rest = pattern.partition("/")
        if first == "**":
            break
        if not rest or not fnmatchcase(name, first):
            return None
        pattern = rest
    return f"{negation}/{pattern}"


def without_credentials(url: str) -> str | None:
    """The URL of a remote without password, token and query. None if it is for a helper, whose address can be anything."""
    if re.match(r"[\w+.-]+::", url):
        return None
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "", url
    user, _, place = rest.rpartition("@")
    if re.search(r"[?#]", user):  # either part may be the secret one
        return None
    is_login = scheme in ("", "ssh", "git+ssh") and user and ":" not in user
    return scheme + separator + (f"{user}@" if is_login else "") + re.split(r"[?#]", place)[0]
