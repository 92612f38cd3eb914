"""Pure functions that decide which parts of the user's git repository are uploaded with a job.

The job's repository has no blobs for unchanged files, which would double the upload. Git would need them to compare
such a file with the commit, so its index entry is marked "assume unchanged". The same applies to excluded files, and to
files written by a filter such as LFS.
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
    """The index entries of the job's repository, and the blobs that it needs."""

    entries: list[IndexEntry]
    blobs: set[str]
    """The committed and staged versions of changed files, which ``git diff`` reads."""
    withheld: set[str]
    """The subset of ``blobs`` that is not uploaded because it may be private.

    These are the contents of excluded or deleted files, and staged versions that are not on disk.
    """
    earlier: dict[str, str]
    """The committed blob of each uploaded file that has changed, by path.

    These are the only uploaded contents that are not on disk.
    """


def tracked(
    checkout: Checkout, files: Set[str], left_out: Set[str], submodules: Set[str]
) -> Tracked:
    """Compute the index and blobs of the job's repository. Excluded files appear unchanged from the commit.

    Args:
        files: the paths of the uploaded files.
        left_out: tracked paths that are excluded from the upload.
        submodules: paths that get a repository of their own, which git can inspect.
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
    """Return the uploaded files that git does not track, and the tracked symlinks uploaded as directories."""
    modes = {entry.path: entry.mode for entry in checkout.index}
    new, links = [], set()
    for path in files:
        if path not in modes:
            above = next((parent for parent in parents_of(path) if parent in modes), "")
            if modes.get(above) == LINK and above not in checkout.status:
                links.add(above)
            elif modes.get(above) != SUBMODULE:
                new.append(path)
    return new, links


def within_budget(sizes: Mapping[str, int], each_bytes: int, total_bytes: int) -> list[str]:
    """Return the ids of as many objects as fit the per-object and total size limits, smallest first."""
    chosen = []
    for size, oid in sorted((size, oid) for oid, size in sizes.items()):
        total_bytes -= size
        if size > each_bytes or total_bytes < 0:
            break
        chosen.append(oid)
    return chosen


def rule_below(line: str, directory: str) -> str | None:
    """Rewrite a ``.gitignore`` line relative to a subdirectory, or return ``None`` if it does not apply there."""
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
    """Strip the password, token and query from the URL of a git remote.

    Returns ``None`` if that cannot be done safely, as for a remote helper, whose address can be anything.
    """
    if re.match(r"[\w+.-]+::", url):
        return None
    scheme, separator, rest = url.partition("://")
    if not separator:
        scheme, rest = "", url
    user, _, place = rest.rpartition("@")
    if re.search(r"[?#]", user):  # the secret could be on either side of the "@"
        return None
    is_login = scheme in ("", "ssh", "git+ssh") and user and ":" not in user
    return scheme + separator + (f"{user}@" if is_login else "") + re.split(r"[?#]", place)[0]
