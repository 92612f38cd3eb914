"""Construction of the uploaded ``.git``: one commit, an index, and the blobs that ``git diff`` needs."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from distroml.client.code.credentials import may_be_credential
from distroml.client.code.git import changes, checkout, formats
from distroml.client.code.git.checkout import Checkout
from distroml.client.code.git.formats import Object
from distroml.client.code.git.program import GitFailed
from distroml.client.code.ignoring import IGNORE_FILE, asked_of_git
from distroml.model import trees
from distroml.model.trees import Entry, parents_of

RECORD: Final = ".git/SUBMITTED"
"""The path of a text file that lists the commit and the changed files, for nodes without git."""
MAX_BLOB_BYTES: Final = 4 * 1024**2
MAX_BLOBS_BYTES: Final = 32 * 1024**2
"""Total size limit for earlier versions of changed files per repository. ``MAX_BLOB_BYTES`` limits each one."""
MAX_NAMED: Final = 3
"""Maximum number of files named in the note to the user."""
_OWN_FILES: Final = ("__pycache__/", "/.distroml/")
"""Ignore patterns for the files that Python and DistroML create in every working directory."""


@dataclass
class Shipped:
    """The git files to add to a code package, by path within it, and notes for the user."""

    files: dict[str, bytes] = field(default_factory=dict)
    directories: list[str] = field(default_factory=list)
    """Empty directories that git needs in order to recognize a repository."""
    notes: list[str] = field(default_factory=list)


def not_recorded(why: str) -> Shipped:
    return Shipped(notes=[f"Git: the job will not know its commit, because {why}."])


def shipped_git(
    root: Path,
    entries: Sequence[Entry],
    nested: Collection[str],
    is_ruled_out: Callable[[str], bool],
) -> Shipped:
    """Build the git files to add to a code package.

    A git failure produces only a note, since the job may never use git.

    Args:
        entries: the entries of the code package.
        nested: directories in the package that are repositories themselves.
        is_ruled_out: returns whether a path would be excluded, if it existed, for a reason other than git's rules.
    """
    if not any(os.path.exists(parent / ".git") for parent in (root, *root.parents)):
        return Shipped()
    maker = _RepositoryBuilder(root, entries, is_ruled_out)
    try:
        # Add the innermost repositories first: git rejects a submodule whose repository is missing.
        for number, path in enumerate(sorted(nested, reverse=True)):
            maker.add_nested(path, f".git/modules/{number}")
        maker.add_top()
    except GitFailed as error:
        return not_recorded(str(error))
    return maker.shipped


class _RepositoryBuilder:
    """A builder that collects the git files of the top-level and nested repositories in ``shipped``."""

    def __init__(
        self, root: Path, entries: Sequence[Entry], is_ruled_out: Callable[[str], bool]
    ) -> None:
        self.shipped = Shipped()
        self._root = root
        self._is_ruled_out = is_ruled_out
        self._files = [entry.path for entry in entries if entry.blob or entry.link]
        self._paths = {entry.path for entry in entries}
        directories = {path.rpartition("/")[0] for path in self._paths}
        self._paths |= {parent for path in directories for parent in (path, *parents_of(path))}
        self._nested: set[str] = set()
        self._changed: dict[str, str] = {}
        self._changed_left_out: set[str] = set()
        self._with_earlier: list[str] = []

    def add_nested(self, path: str, git_dir: str) -> None:
        try:
            repo = checkout.read(self._root / path)
            if repo.prefix:  # its .git is invalid, so git found an enclosing repository
                return
            self._add(repo, f"{path}/", git_dir)
        except GitFailed as error:
            self.shipped.notes.append(
                f"Git: the commit of {path} is not recorded, because {error}."
            )
            return
        self._nested.add(path)
        pointer = f"gitdir: {posixpath.relpath(git_dir, path)}\n"
        self.shipped.files[f"{path}/.git"] = os.fsencode(pointer)

    def add_top(self) -> None:
        repo = checkout.read(self._root)
        self._add(repo, "", ".git")
        self.shipped.files[RECORD] = _record(repo, self._changed)
        note = _note(repo, len(self._changed), len(self._changed_left_out))
        note += _earlier_note(sorted(self._with_earlier))
        self.shipped.notes.insert(0, os.fsencode(note).decode(errors="replace"))

    def _add(self, repo: Checkout, base: str, git_dir: str) -> None:
        directory = self._root / base
        left_out = self._left_out(repo, base)
        submodules = {path.removeprefix(base) for path in self._nested if path.startswith(base)}
        own = [path.removeprefix(base) for path in self._files if path.startswith(base)]
        tracked = changes.tracked(repo, set(own), left_out, submodules)
        new, rules = _new_files_and_rules(directory, repo, own)
        objects, replaced = _blobs(directory, tracked, repo.algorithm)
        self._with_earlier += [
            base + path for path, oid in tracked.earlier.items() if oid in objects
        ]
        files = _repository(repo, tracked, objects, replaced, rules)
        self.shipped.files |= {f"{git_dir}/{name}": data for name, data in files.items()}
        self.shipped.directories.append(f"{git_dir}/refs/tags")
        changed = dict.fromkeys(new, "??") | dict(repo.status)
        self._changed |= {base + path: changed[path] for path in changed.keys() - left_out}
        self._changed_left_out |= {base + path for path in changed.keys() & left_out}

    def _left_out(self, repo: Checkout, base: str) -> set[str]:
        """Return the tracked paths that are excluded from the upload, as opposed to merely deleted."""
        directory = self._root / base
        known = {*repo.commit.files, *(entry.path for entry in repo.index)}
        absent = {path for path in known if base + path not in self._paths}
        deleted = {
            path
            for path in absent & repo.status.keys()
            if not os.path.lexists(directory / path) and not self._is_ruled_out(base + path)
        }
        # git check-ignore does not accept paths below a symlink.
        plain = [
            path
            for path in deleted
            if not any(os.path.islink(directory / parent) for parent in parents_of(path))
        ]
        return (absent - deleted) | checkout.matching_ignore_rules(directory, plain)


def _new_files_and_rules(
    directory: Path, repo: Checkout, files: Collection[str]
) -> tuple[list[str], list[str]]:
    """Return the untracked files that git does not ignore, and ignore rules with the same effect in the job."""
    new, links = changes.untracked(repo, files)
    rules = [*_OWN_FILES, *(formats.pattern_for(link) for link in sorted(links))]
    is_ignored = asked_of_git(directory, "") if new else lambda _: False
    if is_ignored is None:  # git ignores the whole directory; its files must not look committed
        return new, rules
    outer = checkout.outer_ignore_rules(directory, repo.prefix)
    rules += filter(None, (changes.rule_below(line, below) for line, below in outer))
    ignored = {path for path in new if any(map(is_ignored, (path, *parents_of(path))))}
    return [path for path in new if path not in ignored], rules


def _blobs(
    directory: Path, tracked: changes.Tracked, algorithm: str
) -> tuple[dict[str, Object], dict[str, str]]:
    """Return the blob objects to upload, and a placeholder's id for each blob that cannot be uploaded."""
    sizes = checkout.sizes_of(directory, tracked.blobs - tracked.withheld)
    chosen = changes.within_budget(sizes, MAX_BLOB_BYTES, MAX_BLOBS_BYTES)
    read = checkout.read_objects(directory, chosen)
    objects = {oid: obj for oid, obj in read.items() if not may_be_credential(obj.data)}
    empty = Object("blob", b"")
    objects[formats.oid_of(empty, algorithm)] = empty
    replaced = {}
    for oid in tracked.blobs - objects.keys():
        # The NUL byte makes git treat the file as binary, so a diff shows no lines.
        substitute = Object("blob", f"\0The contents of {oid} were not submitted.\n".encode())
        replaced[oid] = formats.oid_of(substitute, algorithm)
        objects[replaced[oid]] = substitute
    return objects, replaced


def _repository(
    repo: Checkout,
    tracked: changes.Tracked,
    blobs: Mapping[str, Object],
    replaced: Mapping[str, str],
    rules: Sequence[str],
) -> dict[str, bytes]:
    """Return the contents of a repository's files, by path within its git directory."""
    commit = repo.commit
    refs = {f"refs/replace/{old}": new for old, new in {**commit.replaced, **replaced}.items()}
    refs |= commit.tags
    texts = {
        "HEAD": [f"ref: {repo.branch}" if repo.branch else commit.oid],
        "info/exclude": list(rules),
    }
    if commit.oid:
        texts["shallow"] = [commit.oid]
    if commit.oid and repo.branch:
        refs[repo.branch] = commit.oid
        if not trees.path_problem(repo.branch):  # scripts without git read this file directly
            texts[repo.branch] = [commit.oid]
    texts["packed-refs"] = [f"{oid} {ref}" for ref, oid in sorted(refs.items())]
    pack = formats.pack({**commit.objects, **blobs}, repo.algorithm)
    return {
        **{name: _file_of(lines) for name, lines in texts.items()},
        **{f"objects/pack/{name}": data for name, data in pack.items()},
        "index": formats.index(tracked.entries, repo.algorithm),
        "config": formats.config(_settings(repo)),
    }


def _settings(repo: Checkout) -> dict[str, str]:
    is_sha1 = repo.algorithm == "sha1"
    settings = {
        "core.repositoryformatversion": "0" if is_sha1 else "1",
        "core.bare": "false",
        "gc.auto": "0",
        "submodule.active": ".",
    }
    if not is_sha1:
        settings["extensions.objectformat"] = repo.algorithm
    if repo.commit.short:  # git chooses the length by the number of objects
        settings["core.abbrev"] = str(len(repo.commit.short))
    for name, value in repo.settings.items():
        if not name.startswith("remote."):
            settings[name] = value
        elif ":" not in name and (url := changes.without_credentials(value)):  # a name may be a URL
            settings[name] = url
    return settings


def _record(repo: Checkout, changed: Mapping[str, str]) -> bytes:
    facts = {
        "commit": repo.commit.oid,
        "branch": repo.branch.removeprefix("refs/heads/"),
        "directory": repo.prefix,
    }
    lines = [f"{name} {value}" for name, value in facts.items() if value]
    return _file_of(lines + [f"{changed[path]} {path}" for path in sorted(changed)])


def _note(repo: Checkout, changed: int, left_out: int) -> str:
    branch = repo.branch.removeprefix("refs/heads/")
    commit = f"commit {repo.commit.short}" if repo.commit.oid else "no commit yet"
    note = f"Git: {commit}{f' on {branch}' if branch else ''}, "
    note += f"{changed:,} changed file{'s' * (changed > 1)}" if changed else "no changes"
    if repo.prefix:
        note += f" in {repo.prefix}"
    if left_out:
        note += f" (not counting {left_out:,} left out)"
    return note


def _earlier_note(paths: Sequence[str]) -> str:
    """Return a warning that the committed versions of ``paths`` are uploaded too.

    A committed version may contain something that the user has just removed, such as a key.
    """
    if not paths:
        return ""
    named = ", ".join(paths[:MAX_NAMED])
    if len(paths) > MAX_NAMED:
        named += f" and {len(paths) - MAX_NAMED:,} more"
    what = f"versions of {named} are" if len(paths) > 1 else f"version of {named} is"
    return f". The committed {what} uploaded too; to send nothing of git, add the line .git to {IGNORE_FILE}."


def _file_of(lines: Sequence[str]) -> bytes:
    return os.fsencode("".join(f"{line}\n" for line in lines))
