"""Resolves the two compared versions in git and prepares a compiled copy of each one's package."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

from msgspec import Struct

from bench.compare import sitecustomize
from bench.processes import Broken, parent_of, run_to_end
from tests.compat.versions import FIRST, ROOT, NotInClone, package_at

COMPILE_TIMEOUT_S = 120.0
CHECKOUT = "this checkout"


class Unusable(Exception):
    """The requested comparison is impossible. The message says why and what to do."""


class Commits(Struct, frozen=True, kw_only=True):
    """The short hashes of the compared commits."""

    base: str
    head: str
    dirty: bool
    """Whether the package in the working tree differs from that of ``head``."""


def commits(wanted: str, root: Path = ROOT) -> Commits:
    """Look up the commit that the user named, and the state of the checkout.

    Raises:
        Unusable: git or that commit is missing, or it is too old.
    """
    top = _git(root, "rev-parse", "--show-toplevel")
    if top.returncode or Path(top.stdout.strip()) != root.resolve():
        detail = f" ({top.stderr.strip()})" if top.returncode else ""
        raise Unusable(f"{root} is no git checkout{detail}. Run this in a clone of the repository.")
    if not (base := _hash(root, wanted)):
        if _git(root, "rev-parse", "--is-shallow-repository").stdout.strip() == "true":
            raise Unusable(
                f"This clone is shallow and has no commit '{wanted}'. Run `git fetch --unshallow`."
            )
        raise Unusable(
            f"There is no commit '{wanted}' in this clone. Name one that `git log --all` shows, or fetch it."
        )
    if _hash(root, FIRST) and _git(root, "merge-base", "--is-ancestor", FIRST, base).returncode:
        raise Unusable(
            f"Commit '{wanted}' is too old: today's client cannot drive nodes from before {FIRST}. "
            f"Name {FIRST} or a commit that descends from it."
        )
    changed = _git(root, "status", "--porcelain", "--untracked-files=normal", "distroml").stdout
    return Commits(base=base, head=_hash(root, "HEAD"), dirty=bool(changed))


def files_at(commit: str) -> Path:
    """Return a directory that contains the commit's ``distroml/``.

    Raises:
        Unusable: git cannot provide the files.
    """
    try:
        return package_at(commit).path
    except NotInClone as error:
        raise Unusable(f"{error}. Name a commit that has distroml/, in a whole clone.") from None


def _hash(root: Path, name: str) -> str:
    """Resolve a name to a short commit hash, or return an empty string."""
    arguments = ("rev-parse", "--short", "--verify", "--end-of-options", f"{name}^{{commit}}")
    result = _git(root, *arguments)
    return "" if result.returncode else result.stdout.strip()


def _git(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            ["git", "--no-optional-locks", *arguments], cwd=root, capture_output=True, text=True
        )
    except FileNotFoundError:
        raise Unusable(
            "git is not installed, and the commit is read from it. Install git."
        ) from None


class Side(Struct, frozen=True):
    """One of the two compared versions, ready to run."""

    name: str
    path: Path
    """The directory that contains this version's ``distroml/``."""

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables that make a process import this version and the checkout's ``bench``."""
        return {"PYTHONPATH": str(self.path), "PYTHONSAFEPATH": "1", "PYTHONHASHSEED": "0"}

    def has(self, module: str) -> bool:
        """Return whether this version has a module or package with the dotted name.

        For a module that has moved, give its names as "former or present".
        """
        paths = (self.path.joinpath(*name.split(".")) for name in module.split(" or "))
        return any(
            path.with_suffix(".py").exists() or (path / "__init__.py").exists() for path in paths
        )

    def verify(self, *pids: int | None) -> None:
        """Check that each process imported this version, or is a fork of one that did.

        Raises:
            Broken: a process runs other code or has exited.
        """
        for pid in pids:
            try:
                if pid is None:
                    raise ProcessLookupError
                if not self._runs_in(pid):
                    command = _command(pid).replace(b"\0", b" ").decode(errors="replace").strip()
                    raise Broken(f"process {pid} ({command}) does not run the code of {self.name}")
            except (FileNotFoundError, ProcessLookupError):
                raise Broken("a process that was to be measured has ended") from None

    def _runs_in(self, pid: int) -> bool:
        if (self.path / sitecustomize.IMPORTERS / str(pid)).exists():
            return True
        parent = parent_of(pid)
        return parent > 0 and _command(parent) == _command(pid) and self._runs_in(parent)


def _command(pid: int) -> bytes:
    return Path(f"/proc/{pid}/cmdline").read_bytes()


def prepare(name: str, source: Path, path: Path) -> Side:
    """Copy the package that is in ``source``, so that later edits change nothing, and compile it.

    Raises:
        Broken: it does not compile.
    """
    shutil.copytree(source / "distroml", path / "distroml")
    shutil.copy(sitecustomize.__file__, path)
    (path / sitecustomize.IMPORTERS).mkdir()
    try:
        run_to_end(["-m", "compileall", "-q", str(path)], COMPILE_TIMEOUT_S)
    except Broken as error:
        raise Broken(f"The package of {name} does not compile. {error}") from None
    (path / "bench").symlink_to(ROOT / "bench")
    return Side(name, path)
