"""The comparison of two starts of a script: which values has the user changed, and which differ in every start? Pure.

A value that differs is the user's change unless something shows that it is not. A clock, the job's name or a checkpoint that
the script has loaded can show that at once. For any other value, a second start with the same inputs decides.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Collection, Mapping
from itertools import takewhile
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from distroml.model.trees import is_within
from distroml.runtime.script.inside.state.edits.settings import EXTENT, SEED, Path, Settings
from distroml.runtime.script.inside.state.edits.stamps import Stamps, differ_only_in_stamps
from distroml.runtime.script.inside.state.edits.translation import moved_text

MIN_GIVEN_CHARACTERS: Final = 6
_TOKEN: Final = re.compile(r"[A-Za-z]{3,}(?=\d+(?![^\W_]))|[^\W_]+|.", re.DOTALL)
"""Matches a word, a random name, a separator, or the word or the number in ``exp12``."""
_INITIAL_VALUES: Final = (None, 0, 1, -1, math.inf, -math.inf, ())
"""What a counter, a best loss or a history is before a checkpoint is loaded."""
_OF_A_PROCESS: Final = re.compile(
    r"(\w+_)?(pid|port|addr|host|hostname)|_?(local_|node_|global_)?(rank|device|gpu)(_ids?|s)?"
)
_RESUME_PATH: Final = re.compile(r"resum|(last|latest)\w*(ckpt|checkpoint)")


class Start(NamedTuple):
    """What a start of the script was given, and what its setup has made of that. A state of 0.5.0 has only the first two."""

    settings: Settings
    """The values by ``key_of``."""
    arguments: list[str]
    stamps: Stamps = Stamps()
    folders: tuple[str, str, str] = ("", "", "")
    """The real paths of the script's folder, the working directory and the state directory."""
    variables: Mapping[str, bytes] | None = None
    """A digest of each environment variable that is no credential, and that the scheduler has not set."""
    data: Mapping[str, bytes] = MappingProxyType({})
    """A digest of each file that the setup has read or named, and that is neither code nor configuration."""
    libraries: Mapping[str, str] = MappingProxyType({})
    """The version of each imported library."""
    arithmetic: str = ""
    """The kind of CPU and accelerator, on which computed data depends in its last bits."""
    unsteady: frozenset[Path] = frozenset()
    """The settings that are known to differ in every start."""
    checkpoints: int = 0
    """A checksum of the numbers in the checkpoints that the setup has loaded, or 0."""
    resumed: frozenset[Path] = frozenset()
    """The settings that are known to come from the script's own checkpoint."""
    edited: tuple[str, ...] = ()
    """The files that were edited during the run, whose new values have not taken effect."""

    def stored(self) -> tuple[Any, ...]:
        """Return the fields after the first two, in types that ``marshal`` takes."""
        return (*self.stamps,), self.folders, self.variables, {**self.data}, {**self.libraries}, *self[7:]  # fmt: skip

    @staticmethod
    def of_stored(settings: Settings, arguments: list[str], rest: tuple[Any, ...]) -> Start:
        if not rest:
            return Start(settings, arguments)
        return Start(settings, arguments, Stamps(*rest[0]), *rest[1 : len(Start._fields) - 2])


class Comparison(NamedTuple):
    """The settings that differ between two starts, by what is known about the cause."""

    changed: set[Path]
    """The settings that a second start has shown to be steady, or that have the value of a changed argument or variable."""
    unsteady: set[Path]
    """The settings that a second start has shown to differ again."""
    stamped: set[Path]
    """The settings that have only another time, job or host, or a value from the script's own checkpoint under the same name."""
    resumed: set[Path]
    """The settings that had an initial value, and now have one from the script's own checkpoint."""
    unknown: set[Path]

    @staticmethod
    def empty() -> Comparison:
        return Comparison(set(), set(), set(), set(), set())


def compare(
    old: Start,
    new: Start,
    trial: Start | None,
    loaded: Collection[tuple[str, object]] = (),
    variables: Collection[str] = (),
) -> Comparison:
    """Sort the settings that differ.

    Args:
        trial: another start with the inputs of ``new``, if there was one.
        loaded: the names and the values of the numbers in the checkpoints that the new start's setup has loaded.
        variables: the new values of the changed environment variables that the script uses.
    """
    found, moved = Comparison.empty(), moved_folders(old, new)
    words = {word.rpartition("=")[2] for word in {*new.arguments} - {*old.arguments}}
    inputs = {reading for text in (*words, *variables) for reading in readings_of(text)}
    loaded = loaded if _has_resumed(old, new) else ()
    numbers = {value for _, value in loaded}

    def place_of(key: Path, was: Any, value: Any) -> set[Path]:
        is_number, is_text = type(value) in (int, float), type(value) is str
        if is_text and any(_has_gained(was, value, word) for word in words):
            return found.changed
        if differ_only_in_stamps(was, old.stamps, value, new.stamps) or _is_found(key, was, value):
            return found.stamped
        if value in inputs and key not in old.unsteady:
            return found.changed
        if is_number and (key[-1], value) in loaded:
            return found.stamped
        may_be_loaded = numbers & {value, value - 1} if is_number else type(value) in (bytes, tuple)
        if loaded and (key in old.resumed or (was in _INITIAL_VALUES and may_be_loaded)):
            return found.resumed
        # A name may have a random part beside one that the user has changed.
        if key in old.unsteady and not is_text and _extent(was) == _extent(value):
            return found.unsteady
        if trial is None:
            return found.unknown
        values = map(_unstamped, (was, value, trial.settings.get(key, was)), (old, new, trial))
        return found.changed if _has_steady_change(*values) else found.unsteady

    for key, value in new.settings.items():
        was = old.settings.get(key, value)
        if was != value and (was := _moved(was, moved)) != value:
            place_of(key, was, value).add(key)
    return found


def suspect_data(old: Start, new: Start, keys: Collection[Path]) -> set[Path]:
    """Return those of some differing settings that look like other data, although no input is known to have changed.

    Native code reads files and databases unseen. But unseeded data differs anyway, computed data does on another CPU,
    and a checkpoint may hold any value.
    """
    if old.arithmetic != new.arithmetic or new.settings.get(SEED) is None or _has_resumed(old, new):
        return set()
    return {
        key
        for key in keys
        if key[-1] == EXTENT
        or all(type(start.settings.get((*key, EXTENT))) is tuple for start in (old, new))
    }


def may_be_counted(old: object, new: object) -> bool:
    """Return whether two names differ like those of numbered folders, such as ``runs/exp3/weights`` and ``runs/exp4/weights``."""
    if not (isinstance(old, str) and isinstance(new, str)):
        return type(old) is type(new) is int and new == old + 1
    parts = [re.split(r"(?<![\d.])(\d*)(?=/|$)", text) for text in (old, new)]
    return parts[0][::2] == parts[1][::2]


def moved_folders(old: Start, new: Start) -> dict[str, str]:
    """Return the folders of a project that has been moved or copied, each with its new place."""
    values = ((old.settings.get(key), value) for key, value in new.settings.items())
    paths = [(a, b) for a, b in values if isinstance(a, str) and isinstance(b, str) and a != b]
    moved = _by_folders(old, new) if all(old.folders[:2]) else _by_paths(paths, new.folders[:2])
    # The project may begin further up. A value has to show that, since datasets up there may have stayed.
    for before, now in [*moved.items()]:
        while os.path.basename(before) == os.path.basename(now) != "":
            before, now = os.path.dirname(before), os.path.dirname(now)
            unexplained = [(a, b) for a, b in paths if moved_text(a, moved) == a]
            if any(is_within(a, before) and is_within(b, now) for a, b in unexplained):
                moved[before] = now
    return {before: now for before, now in moved.items() if before.strip(os.sep)}


def _by_folders(old: Start, new: Start) -> dict[str, str]:
    """Return the script's folder if it is another, and the working directory if the script or the state has come with it."""
    scripts, directories, states = zip(old.folders, new.folders, strict=True)
    has_come_along = any(
        all(inner) and len({*map(os.path.relpath, inner, directories)}) == 1
        for inner in (scripts, states)
    )
    pairs = [scripts, directories] if has_come_along else [scripts]
    return {before: now for before, now in pairs if before != now}


def _by_paths(paths: Collection[tuple[str, str]], folders: Collection[str]) -> dict[str, str]:
    """Return where some folders were in a start of 0.5.0, going by its absolute paths and the present ones."""
    return {
        old.removesuffix(new[len(folder) :]): folder
        for folder in filter(None, folders)
        for old, new in paths
        if os.path.isabs(old) and is_within(new, folder) and old.endswith(new[len(folder) :])
    }


def readings_of(text: str) -> list[object]:
    """Return the values that a script may make of an argument or a variable."""
    try:
        return [text, float(text)]
    except ValueError:
        return [text]


def changed_among(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the names that both have, with different values."""
    return sorted(name for name in old.keys() & new.keys() if old[name] != new[name])


def _has_resumed(old: Start, new: Start) -> bool:
    """Return whether the new start has loaded another checkpoint than the old one, and not the same pretrained weights."""
    return new.checkpoints not in (0, old.checkpoints)


def _has_gained(old: object, new: str, word: str) -> bool:
    return len(word) >= MIN_GIVEN_CHARACTERS and word in new and word not in str(old)


def is_of_a_process(key: Path) -> bool:
    """Return whether a setting is named like a fact about a process, such as its port, its rank or its GPUs."""
    return bool(_OF_A_PROCESS.fullmatch(str(key[-1]).lower()))


def _is_found(key: Path, old: object, new: object) -> bool:
    """Return whether a value is named like one that every restart finds by itself, and keeps: a port, or what to resume from."""
    name = str(key[-1]).lower()
    is_path = {type(old), type(new)} <= {str, type(None)}
    return is_of_a_process(key) or bool(is_path and _RESUME_PATH.search(name))


def _moved(setting: object, moved: Mapping[str, str]) -> object:
    if isinstance(setting, tuple):
        return tuple(_moved(item, moved) for item in setting)
    return moved_text(setting, moved) if isinstance(setting, str) else setting


def _unstamped(setting: object, start: Start) -> object:
    return start.stamps.removed_from(setting) if isinstance(setting, str) else setting


def _extent(setting: object) -> object:
    return len(setting) if isinstance(setting, tuple) else None


def _has_steady_change(old: object, new: object, again: object) -> bool:
    """Return whether ``old`` differs from what two starts with the same inputs agree on, such as the folder of a random name."""
    if new == again:
        return True
    if not (isinstance(old, str) and isinstance(new, str) and isinstance(again, str)):
        return _extent(new) == _extent(again) != _extent(old)
    tokens = [_TOKEN.findall(text) for text in (old, new, again)]
    return any(
        _agreement(first, second) < _agreement(second, third)
        for first, second, third in (tokens, [words[::-1] for words in tokens])
    )


def _agreement(first: list[str], second: list[str]) -> int:
    """Return the number of words with which two texts begin alike."""
    same = takewhile(lambda pair: pair[0] == pair[1], zip(first, second, strict=False))
    return sum(word.isalnum() for word, _ in same)
