"""Read-only git queries about a directory in the user's repository.

Paths are relative to that directory. The functions raise ``GitFailed`` if git fails.
"""

from __future__ import annotations

import io
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from distroml.client.code.git.formats import IndexEntry, Object, oid_of
from distroml.client.code.git.program import GitFailed, run

_SETTINGS: Final = r"^(core\.(autocrlf|eol|filemode)|remote\..*\.url)$"


@dataclass(frozen=True)
class Commit:
    """The checked-out commit, restricted to the files of one directory."""

    oid: str = ""
    """The commit's id, or an empty string before the first commit."""
    short: str = ""
    files: Mapping[str, IndexEntry] = field(default_factory=dict)
    tags: Mapping[str, str] = field(default_factory=dict)
    """The object id of each tag that points at the commit, by ref."""
    objects: Mapping[str, Object] = field(default_factory=dict)
    """The git objects of the commit, its tags and the directory's trees, by id."""
    replaced: Mapping[str, str] = field(default_factory=dict)
    """A mapping from the root tree's id to the id of the directory's tree, or empty at the root."""


@dataclass(frozen=True)
class Checkout:
    """The git state of one directory: its commit, index, status and relevant configuration."""

    prefix: str
    """The directory's path in the repository with a trailing ``/``, or an empty string at the root."""
    algorithm: str
    branch: str
    """The ref of the current branch, or an empty string if HEAD is detached."""
    commit: Commit
    index: Sequence[IndexEntry]
    """The index entries. ``assume_unchanged`` marks all that ``git status`` does not compare with the disk."""
    status: Mapping[str, str]
    """The two letters of ``git status --short`` for each tracked file that has changed."""
    settings: Mapping[str, str]
    """The git settings that affect what counts as a change, and the remotes' URLs including any credentials."""


def read(directory: Path) -> Checkout:
    output = _text(directory, "rev-parse", "--show-object-format", "--show-prefix")
    algorithm, _, prefix = output.partition("\n")
    algorithm = "sha256" if algorithm == "sha256" else "sha1"  # old git echoes unknown options
    oid = _text(directory, "rev-parse", "--quiet", "--verify", "HEAD")
    status = ("status", "--porcelain", "-z", "--no-renames", "-uno", "--ignore-submodules=dirty")
    listed = run(directory, "config", "-z", "--get-regexp", _SETTINGS, may_find_nothing=True)
    settings = (record.partition("\n") for record in _records(listed))
    staged = _rows(run(directory, "ls-files", "-z", "--stage", "-v"))
    return Checkout(
        prefix=prefix,
        algorithm=algorithm,
        branch=_text(directory, "symbolic-ref", "--quiet", "HEAD"),
        commit=_commit(directory, oid, prefix, algorithm) if oid else Commit(),
        index=[
            IndexEntry(path, int(mode, 8), blob, int(stage), assume_unchanged=tag not in "HM")
            for (tag, mode, blob, stage), path in staged
        ],
        status={
            record[3:].removeprefix(prefix): record[:2]
            for record in _records(run(directory, *status, "--", "."))
        },
        settings={name: value if has_value else "true" for name, has_value, value in settings},
    )


def _commit(directory: Path, oid: str, prefix: str, algorithm: str) -> Commit:
    named = _text(directory, "rev-parse", f"{oid}^{{tree}}", "--short", oid)
    top, _, short = named.partition("\n")
    tree = _text(directory, "rev-parse", "--quiet", "--verify", f"{oid}:{prefix}")
    listing = run(directory, "ls-tree", "-z", "-r", "-t", "--full-tree", tree) if tree else b""
    files, trees = {}, [tree] if tree else []
    for (mode, kind, entry_oid), path in _rows(listing):
        if kind == "tree":
            trees.append(entry_oid)
        else:
            files[path] = IndexEntry(path, int(mode, 8), entry_oid)
    pointing = ("for-each-ref", "--format=%(refname) %(objectname) %(*objecttype)", "refs/tags")
    lines = _text(directory, *pointing, f"--points-at={oid}").split("\n")
    rows = (line.split(" ") for line in lines if line)
    tags = {ref: tag_oid for ref, tag_oid, target in rows if target != "tag"}
    objects = read_objects(directory, {oid, *tags.values(), *trees})
    if not tree:  # nothing of the directory is committed
        tree = oid_of(Object("tree", b""), algorithm)
        objects[tree] = Object("tree", b"")
    return Commit(oid, short, files, tags, objects, {} if tree == top else {top: tree})


def sizes_of(directory: Path, oids: Collection[str]) -> dict[str, int]:
    """Return the sizes of git objects by id, omitting those that are missing, as in a partial clone."""
    if not oids:
        return {}
    try:
        listing = run(directory, "cat-file", "--batch-check", given=_lines(oids))
    except GitFailed:  # some git versions fail at the first object that would have to be fetched
        return {}
    rows = (line.split() for line in listing.decode().splitlines())
    return {row[0]: int(row[2]) for row in rows if row[1] != "missing"}


def read_objects(directory: Path, oids: Collection[str]) -> dict[str, Object]:
    if not oids:
        return {}
    output, objects = io.BytesIO(run(directory, "cat-file", "--batch", given=_lines(oids))), {}
    for oid in oids:
        _, kind, *size = output.readline().decode().split()
        if not size:
            raise GitFailed(f"the repository of {directory} is missing the object {oid}")
        objects[oid] = Object(kind, output.read(int(size[0]) + 1)[:-1])
    return objects


def matching_ignore_rules(directory: Path, paths: Collection[str]) -> set[str]:
    """Return the subset of ``paths`` that git would ignore if they were not tracked."""
    if not paths:
        return set()
    stdin = b"".join(os.fsencode(f"./{path}\0") for path in paths)
    words = ("check-ignore", "-z", "--stdin", "--no-index")
    output = run(directory, *words, given=stdin, may_find_nothing=True)
    return {path.removeprefix("./") for path in _records(output)}


def outer_ignore_rules(directory: Path, prefix: str) -> Iterator[tuple[str, str]]:
    """Yield the ignore rules that apply to ``directory`` from outside it, lowest precedence first.

    Each rule is paired with the directory's path relative to where the rule is anchored.
    """
    home = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    personal = _text(directory, "config", "--path", "core.excludesFile") or f"{home}/git/ignore"
    parts = prefix.split("/")[:-1]
    files = [
        (directory.joinpath(*[".."] * len(parts), personal), prefix),
        (directory / _text(directory, "rev-parse", "--git-path", "info/exclude"), prefix),
    ]
    for at in range(len(parts)):
        above = directory.joinpath(*[".."] * (len(parts) - at))
        files.append((above / ".gitignore", "/".join([*parts[at:], ""])))
    for file, below in files:
        if os.path.isfile(file) and os.access(file, os.R_OK):
            yield from ((os.fsdecode(line), below) for line in file.read_bytes().splitlines())


def _text(directory: Path, *words: str) -> str:
    return os.fsdecode(run(directory, *words, may_find_nothing=True)).removesuffix("\n")


def _records(output: bytes) -> list[str]:
    return os.fsdecode(output).split("\0")[:-1]


def _rows(output: bytes) -> Iterator[tuple[list[str], str]]:
    for record in _records(output):
        fields, _, path = record.partition("\t")
        yield fields.split(), path


def _lines(oids: Iterable[str]) -> bytes:
    return "".join(f"{oid}\n" for oid in oids).encode()
