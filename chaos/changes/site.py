"""The folders of a chain, and what the user does to them between two starts."""

from __future__ import annotations

import contextlib
import re
import shutil
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from chaos.changes import composer
from chaos.changes.plans import Damage, Script, Setting
from chaos.files.launching import FASTER_STARTS, PACKAGES
from chaos.files.scripts import pace
from chaos.launcher.states import list_states

_ZLIB_HEADER = re.compile(b"x[\x01\x5e\x9c\xda]")


class Site:
    """The projects and the installed packages of one launcher.

    Args:
        own: the folder that holds both, and the launcher's output.
    """

    def __init__(self, own: Path, script: Script, *, is_oracle: bool = False) -> None:
        self.own, self.script, self._is_oracle = own, script, is_oracle
        self.projects, self.packages = own / "site", own / PACKAGES
        installed = {"sitecustomize.py": FASTER_STARTS, "pace.py": Path(pace.__file__).read_text()}
        _write(self.packages, installed)

    def project(self, setting: Setting) -> Path:
        """Return the working directory. The oracle's stays in one place, since torchrun keeps no paths."""
        return self.projects / ("project" if self._is_oracle else setting.project)

    def state(self, setting: Setting) -> Path:
        return self.project(setting) / setting.state

    def lay_out(self, setting: Setting) -> None:
        """Give the project and the library the contents that a setting asks for."""
        files = composer.project(self.script, setting, is_oracle=self._is_oracle)
        _write(self.project(setting), files)
        library = composer.library(setting)
        if not all((self.packages / path).exists() for path in library):
            for folder in self.packages.glob(f"{composer.LIBRARY}*"):
                shutil.rmtree(folder)
            _write(self.packages, library)

    def leaks(self) -> Iterator[str]:
        """Yield the files that hold a credential, among those of the projects and of the home directory."""
        for path in sorted([*self.projects.rglob("*"), *(self.own / "home").rglob("*")]):
            if path.is_file() and has_secret(path.read_bytes()):
                yield str(path.relative_to(self.own))


def has_secret(data: bytes) -> bool:
    """Return whether a credential is in some bytes, or in a zlib stream among them."""
    texts = [data]
    for header in _ZLIB_HEADER.finditer(data):
        with contextlib.suppress(zlib.error):
            texts.append(zlib.decompressobj().decompress(data[header.start() :]))
    return any(composer.SECRET.encode() in text for text in texts)


def readable(state: Path) -> Iterator[str]:
    """Yield the files of saved states that other users can reach and read."""
    for path in sorted([*state.glob("states/*/*"), *state.glob("packs/*/*")]):
        folders = path.parents[:3]
        if path.stat().st_mode & 0o044 and all(folder.stat().st_mode & 0o011 for folder in folders):
            yield str(path.relative_to(state))


def harm(state: Path, damage: Damage | None) -> Callable[[], None]:
    """Damage the files of a state directory, and return a function that undoes this."""
    whole = list_states(state)[0]
    paths = {
        Damage.PACKS_MISSING: [*state.glob("packs/*/*")],
        Damage.BITS_FLIPPED: [*state.glob("packs/*/*")],
        Damage.ALL_CUT: [max(folder.glob("rank-*")) for folder in whole],
        Damage.NEWEST_CUT: [max(folder.glob("rank-*")) for folder in whole[-1:]],
    }
    contents = {path: path.read_bytes() for path in paths.get(damage, [])} if damage else {}
    opened = [state, *state.rglob("*")] if damage is Damage.WRITABLE else []
    modes = {path: path.stat().st_mode for path in [*contents, *opened]}
    for path in opened:
        path.chmod(0o777 if path.is_dir() else 0o666)
    for path, data in contents.items():
        half = len(data) // 2
        if damage is Damage.PACKS_MISSING:
            path.unlink()
        elif damage is Damage.BITS_FLIPPED:
            path.write_bytes(data[:half] + bytes([data[half] ^ 1]) + data[half + 1 :])
        else:
            path.write_bytes(data[:half])

    def undo() -> None:
        for path, data in contents.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        for path in filter(Path.exists, modes):
            path.chmod(modes[path])

    return undo


def _write(folder: Path, files: Mapping[str, str]) -> None:
    """Write the files that differ, so that the others keep their times."""
    for name, text in files.items():
        path = folder / name
        if not path.exists() or path.read_text() != text:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
