"""Reads what this start of the script was given, and finds what differs from an earlier start's inputs."""

from __future__ import annotations

import functools
import os
import re
import socket
import stat
import sys
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import torch
from blake3 import blake3

from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.state.edits import credentials, settings, starts
from distroml.runtime.script.inside.state.edits.stamps import Stamps
from distroml.runtime.script.inside.state.edits.starts import Start
from distroml.runtime.training.state.values.seeding import accelerator_in_use
from distroml.runtime.workspace.workdir.detection import names
from distroml.security.secret_values import MASKED, is_secret_name, values_in

if TYPE_CHECKING:
    from distroml.runtime.script.inside.injected.sources import Sources

MAX_WHOLE_BYTES, MAX_READ_BYTES = 32 * 2**20, 128 * 2**20
"""The size up to which a data file is read in full, and the limit for all. Of any other, only some blocks are compared."""
SAMPLES, SAMPLE_BYTES = 16, 16 * 2**10
MAX_NAMED_PATHS: Final = 256
MAX_CHOSEN_SEED: Final = 2**32
"""Torch draws a seed of 64 bits for a script that sets none."""
_DIGEST_BYTES: Final = 8
_JOB_NAMES: Final = re.compile(
    r"\w*JOB_?ID|SLURM_(JOB_NAME|RESTART_COUNT)|TORCHELASTIC_RUN_ID|HOSTNAME|POD_NAME|(SLURM_)?TMPDIR|MASTER_(ADDR|PORT)"
)
_OF_THE_PLATFORM: Final = re.compile(
    r"(SLURM(?!_ARRAY_TASK_ID)|SLURMD|SBATCH|SRUN|PBS(?!_ARRAY)|PMIX?|OMPI|KUBERNETES|SSH|XDG|NCCL|GLOO|TORCHELASTIC|DISTROML"
    r"|GROUP|ROLE|LOCAL)_\w+|RANK|NODE_RANK|WORLD_SIZE|\w+_VISIBLE_DEVICES|(OLD)?PWD|SHLVL|TERM|COLUMNS|LINES|_"
)
"""Matches the variables that a scheduler, a launcher or a shell sets anew for the same command."""


class Changes(NamedTuple):
    """The inputs other than code, configuration and arguments that differ from an earlier start's, as phrases."""

    certain: list[str]
    """Data files that only the user can have changed."""
    tables: list[str]
    """Data files to which other runs may append, or the script at its end."""
    libraries: list[str]
    """These two are named, and refused only if they change a value."""
    variables: dict[str, str]
    """The environment variables that the script uses, with their new values. They count only if they change a value."""


def present_start(sources: Sources, state_directory: str | None) -> Start:
    """Describe this start. Without a state directory no later start needs its inputs, so they are not read."""
    seed = torch.initial_seed()
    values = {settings.key_of(path): value for path, value in settings.noted.items()}
    values[settings.SEED] = seed if seed < MAX_CHOSEN_SEED else None
    job = [value for name, value in os.environ.items() if _JOB_NAMES.fullmatch(name)]
    wall_s, monotonic_s = zip(sources.began_s, sources.ended_s, strict=True)
    stamps = Stamps(wall_s, monotonic_s, time.localtime().tm_gmtoff, (*job, socket.gethostname()))
    loaded = repr(sorted(map(repr, sources.loaded))).encode() * bool(sources.loaded)
    start = Start(
        values, _without_secrets(sources.arguments), stamps, checkpoints=zlib.crc32(loaded)
    )
    if state_directory is None:
        return start
    with log.unseen():
        folders = (os.path.realpath(path) for path in (sources.script_folder, sources.directory))
        state = "" if "://" in state_directory else os.path.realpath(state_directory)
        return start._replace(
            folders=(next(folders), next(folders), state),
            variables=_variables(sources.environment),
            data=_data(sources),
            libraries=_libraries(),
            arithmetic=_arithmetic(),
        )


def without_outputs(data: Mapping[str, bytes], sources: Sources) -> dict[str, bytes]:
    """Return the digests of those data files that the script has not written since."""
    written = {sources.name_for(path) for path, is_written in sources.data.copy().items() if is_written}  # fmt: skip
    return {name: digest for name, digest in data.items() if name not in written}


def changes(old: Start, new: Start, sources: Sources) -> Changes:
    """Compare the inputs of two starts."""
    data = [
        name
        for name in starts.changed_among(old.data, new.data)
        if not (
            old.data[name].startswith(new.data[name]) or new.data[name].startswith(old.data[name])
        )
    ]
    libraries = starts.changed_among(old.libraries, new.libraries)
    tables = [name for name in data if names.is_log(name)]
    return Changes(
        [name for name in data if name not in tables],
        tables,
        [f"{name} ({old.libraries[name]}, now {new.libraries[name]})" for name in libraries],
        {name: sources.environment.get(name, "") for name in _used_variables(old, new, sources)},
    )


def _used_variables(old: Start, new: Start, sources: Sources) -> list[str]:
    """Return the changed variables that the user's files name, or whose new value has become a setting."""
    if old.variables is None or new.variables is None:
        return []
    texts = [*(file.text for file in sources.files.copy().values()), *map(os.fsencode, sources.arguments)]  # fmt: skip
    given = sources.environment
    values = {value for key, value in new.settings.items() if old.settings.get(key, value) != value}
    return [
        name
        for name in sorted({name for name, _ in old.variables.items() ^ new.variables.items()})
        if _is_named(name, texts)
        or (name in given and not values.isdisjoint(starts.readings_of(given[name])))
    ]


def _is_named(name: str, texts: list[bytes]) -> bool:
    word = os.fsencode(name)
    pattern = re.compile(rb"(?<!\w)" + re.escape(word) + rb"(?!\w)")
    return any(word in text and pattern.search(text) for text in texts)


def _without_secrets(arguments: list[str]) -> list[str]:
    secrets = values_in({}, arguments)
    return [MASKED if any(map(word.__contains__, secrets)) else word for word in arguments]


def _variables(environment: Mapping[str, str]) -> dict[str, bytes]:
    return {
        name: blake3(os.fsencode(credentials.masked(value))).digest(_DIGEST_BYTES)
        for name, value in environment.items()
        if not (_JOB_NAMES.fullmatch(name) or _OF_THE_PLATFORM.fullmatch(name))
        if not (is_secret_name(name) and values_in({name: value}, ()) and not value.isdigit())
    }


@functools.cache
def _data(sources: Sources) -> dict[str, bytes]:
    """Return the digests of the files that the setup has read, or that its values name, since native code reads unseen."""
    texts = {
        value: None
        for value in (*sources.arguments, *settings.noted.values())
        if type(value) is str
    }
    paths = [text.rpartition("=")[2] for text in texts if os.path.splitext(text)[1]]
    for path in paths[:MAX_NAMED_PATHS]:
        sources.note_data(os.path.abspath(path))
    digests, room_bytes = {}, MAX_READ_BYTES
    for path, is_written in sources.data.copy().items():
        # A signal's handler may save after the last snapshot, so the name has to tell a checkpoint.
        if is_written or names.suggests_state(os.path.basename(path)) or names.checkpoint_of(path):
            continue
        with suppress(OSError, ValueError):
            if stat.S_ISREG((status := os.stat(path)).st_mode):
                is_whole = status.st_size <= min(MAX_WHOLE_BYTES, room_bytes)
                room_bytes -= status.st_size * is_whole
                digests[sources.name_for(path)] = _digest(path, status.st_size, is_whole=is_whole)
    return digests


def _digest(path: str, size_bytes: int, *, is_whole: bool) -> bytes:
    """Return a digest of a file's size and some blocks, followed by one of all its bytes if it is read whole."""
    digest, last = blake3(b"%d" % size_bytes), size_bytes - SAMPLE_BYTES
    with open(path, "rb") as file:
        whole = blake3(file.read()).digest(_DIGEST_BYTES) if is_whole else b""
        for index in range(SAMPLES):
            file.seek(max(index * SAMPLE_BYTES, last * index // (SAMPLES - 1)))
            digest.update(file.read(SAMPLE_BYTES))
    return digest.digest(_DIGEST_BYTES) + whole


def _libraries() -> dict[str, str]:
    versions = {
        name: vars(module).get("__version__")
        for name, module in sys.modules.copy().items()
        if "." not in name and name not in sys.stdlib_module_names and type(module) is type(sys)
    }
    return {
        name: str(version)
        for name, version in versions.items()
        if isinstance(version, str) and name not in ("distroml", "__main__")
    }


def _arithmetic() -> str:
    name_of = getattr(accelerator_in_use(), "get_device_name", str)
    return f"{torch.backends.cpu.get_cpu_capability()} {torch.get_num_threads()} {name_of()}"
