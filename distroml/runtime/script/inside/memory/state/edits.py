"""What a snapshot holds of the user's code and settings, and what a start does that finds them changed."""

from __future__ import annotations

import marshal
import zlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from distroml.common.text.quantities import counted, first_of
from distroml.runtime.script.inside import log
from distroml.runtime.script.inside.memory.network.peers import Peers
from distroml.runtime.script.inside.memory.plans import Digest
from distroml.runtime.script.inside.memory.staging.digests import digests_now
from distroml.runtime.script.inside.memory.state import shards
from distroml.runtime.script.inside.memory.state.tensors import Captured, State
from distroml.runtime.script.inside.shared.edits import edit, settings
from distroml.runtime.script.inside.shared.edits.edit import ARGUMENTS, Edit
from distroml.runtime.script.inside.shared.edits.settings import Path, key_of, plain
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.state.values.variables.native import is_sharded
from distroml.runtime.training.state.values.variables.search import spelled

MAX_NAMED, MAX_SHOWN_CHARACTERS = 8, 40
AFRESH: Final = "To start afresh, name another --state-dir."
Models = list[tuple[str, int]]
"""The name of each model, with a checksum of its parameters' names."""


class Version(NamedTuple):
    """One rank's script, as a snapshot holds it."""

    files: dict[str, tuple[int, bytes, bool]]
    """The checksum and the text of each file, and whether it is code."""
    script: str
    arguments: list[str]
    written: list[str]
    """The files that the script has written, in any start."""
    fresh: list[str]
    """The files that were newer than the process."""
    rank_count: int
    settings: settings.Settings
    models: Models


def code_digest() -> str:
    """Return a short digest of the user's files that this process has read."""
    if (sources := log.sources()) is None:
        return ""
    files = sorted(
        (name, source.checksum)
        for name, source in sources.files.items()
        if name not in sources.written and not sources.is_fresh(name)
    )
    return f"{zlib.crc32(repr(files).encode()):08x}"


def end_setup(state: State) -> None:
    """Note the hyperparameters that the script has given its optimizers, before any other state is loaded."""
    if (sources := log.sources()) is not None:
        sources.end_setup()
        for path, group, key in _hyperparameters(state.optimizers):
            if path not in settings.noted:
                settings.note(path, group[key])


class Review:
    """One rank's comparison of its script with the one that took the snapshot. All ranks make the same calls.

    Methods that return a refusal return the same sentences on all ranks, or an empty string.
    """

    def __init__(self, peers: Peers, say: Callable[[str], None]) -> None:
        self._peers, self._say, self._sources = peers, say, log.sources()
        self.edit: Edit | None = None
        self._saved: Version | None = None
        self._files: list[str] = []
        self._changed: list[Path] = []
        self._modules: Mapping[str, nn.Module] = {}
        self._optimizers: list[Optimizer] = []
        self._blobs: list[Tensor] = []
        self._digests: list[Digest] = []
        self._contents: object = None

    # --- for snapshots ---

    def note(self, state: State) -> None:
        """Note the script's models and hyperparameters, before a snapshot is loaded."""
        if self._sources is None:
            return
        self._modules, self._optimizers, self._contents = state.modules, state.optimizers, None
        end_setup(state)

    def digests(self) -> list[Digest]:
        """Return the digests of the blobs that describe the script. The first is the same on ranks with the same files."""
        if (sources := self._sources) is None:
            return []
        files = sources.files.copy()
        contents = [source.checksum for source in files.values()], len(sources.written)
        if contents != self._contents:
            version = Version(
                {name: (file.checksum, file.text, file.is_code) for name, file in sorted(files.items())},
                sources.script,
                sources.arguments,
                sorted(sources.written.copy()),
                [*filter(sources.is_fresh, files)],
                len(self._peers.ranks),
                settings.noted,
                _models_of(self._modules),
            )  # fmt: skip
            self._contents, self._blobs = contents, [_blob(version[:1]), _blob(version[1:])]
            self._digests = digests_now(self._blobs)
        return self._digests

    def added_to(self, captured: Captured) -> Captured:
        """Return a rank's state with the blobs of the last ``digests``."""
        count, outline = len(captured.tensors), captured.outline
        return captured._replace(
            tensors=[*captured.tensors, *self._blobs],
            outline=lambda digests: outline(digests[:count]),
        )

    # --- before a snapshot is loaded ---

    def open(self, blobs: Sequence[Tensor], *, is_confirmed: bool) -> None:
        """Compare the files, the arguments and the number of ranks with those in a snapshot's blobs."""
        sources, texts, generated = self._sources, {}, set[str]()
        saved = self._saved = Version(*_fields(blobs)) if blobs and sources else None
        if saved and sources:
            sources.written.update(saved.written)
            generated = sources.written | {*filter(sources.is_fresh, saved.fresh)}
            for old, (checksum, text, is_code) in saved.files.items():
                name = sources.script if old == saved.script else old
                if is_code:
                    sources.look_up(name)
                if (now := sources.files.get(name)) and now.checksum != checksum:
                    texts[name] = text, now.text
            # Only the launcher knows whether the user has changed them, and would have asked for a confirmation.
            if is_confirmed and saved.arguments != sources.arguments:
                texts[ARGUMENTS] = _as_text(saved.arguments), _as_text(sources.arguments)
        count = self._peers.agree(saved.rank_count if saved else 0, max)
        changed = self._peers.agree({*texts}, _union)
        if changed:
            own_files: set[str] = self._peers.agree(changed & generated, _union)
            changed -= own_files
        changes_ranks = count not in (0, len(self._peers.ranks))
        if not (changed or changes_ranks):
            return
        self._files = sorted(changed)
        files = sources.files.items() if sources else ()
        self.edit = edit.current = Edit(
            {name: both for name, both in texts.items() if name in changed},
            [file.text for name, file in files if file.is_code and name not in changed],
            {key_of(path): value for path, value in saved.settings.items()} if saved else {},
            (saved.script, sources.script) if saved and sources else ("", ""),
            is_confirmed,
            changes_ranks,
            changes_ranks and self._peers.rank >= count,
        )

    def close(self) -> None:
        """Forget the edit, once the snapshot is loaded or dropped."""
        self.edit = edit.current = self._saved = None

    def check_settings(self, state: str, *, may_refuse: bool) -> str:
        """Find the settings that the edit has changed, and return a refusal unless the user has confirmed them.

        Args:
            state: what messages call the snapshot.
            may_refuse: whether the user can confirm them in another run. Otherwise the state's values stay.
        """
        if (found := self.edit) is None:
            return ""
        if found.changes_ranks:
            if self._peers.agree(any(map(_is_sharded, self._modules.values())), any):
                return self.refusal_of_ranks(state, "its model is sharded")
            own = {key_of(path) for path, new in settings.noted.items() if found.differs(path, new)}
            found.unsteady = self._peers.agree(set() if found.is_extra_rank else own, _union)
        self._changed = found.changed_among(settings.noted)
        if found.is_confirmed:
            return ""
        changes = self._described(self._changed)
        found.keeps_old_values = bool(changes)
        if not (changes and may_refuse):
            return ""
        return (
            f"{self._what()} changed since {state}, which would override the new values: {_listed(changes)}. "
            f"To continue with them, add --accept-changes. To continue as before, change them back. {AFRESH}"
        )

    def refusal(self, state: str, problem: str) -> str:
        """Return the refusal for a state from which the changed script cannot continue. It involves no other rank."""
        if self.edit is not None and self.edit.changes_ranks:
            return self.refusal_of_ranks(state, problem)
        return (
            f"{self._what()} changed, and the script cannot continue from {state}: {problem}. "
            f"To continue, undo the part of the change that causes this. {AFRESH}"
        )

    def refusal_of_ranks(self, state: str, problem: str) -> str:
        ranks = (
            counted(self._saved.rank_count, "rank") if self._saved else "as many ranks as before"
        )
        return (
            f"{state} cannot continue on {counted(len(self._peers.ranks), 'rank')}: {problem}. "
            f"To continue, run it on {ranks}. {AFRESH}"
        )

    def saved_models(self) -> dict[str, nn.Module] | None:
        """Return the snapshot's models under their old names, if the edit has only added or renamed some."""
        now = _models_of(self._modules)
        if self.edit is None or self._saved is None or self._saved.models == now:
            return None
        old = dict(self._saved.models)
        free, models = [model for model in now if model[0] not in old], {}
        for name, checksum in old.items():
            if name in self._modules:
                models[name] = self._modules[name]
            elif alike := [model for model in free if model[1] == checksum]:
                free.remove(alike[0])
                models[name] = self._modules[alike[0][0]]
        return models

    # --- after it is loaded ---

    def check_replicas(self, state: str, digests_of: Callable[[int], Collection[Digest]]) -> str:
        """Return a refusal if the number of ranks has changed, and the old ones had different weights or optimizer states.

        Args:
            digests_of: returns the blobs of an old rank.
        """
        if self.edit is None or self._saved is None or not self.edit.changes_ranks:
            return ""
        tensors = [part for module in self._modules.values() for part in module.parameters()]
        for optimizer in self._optimizers:
            slots = (slots for slots in optimizer.state.values() if isinstance(slots, dict))
            tensors += (slot for own in slots for slot in own.values() if isinstance(slot, Tensor))
        others = digests_of((self._peers.rank + 1) % self._saved.rank_count)
        own = digests_now([tensor.detach() for tensor in tensors if tensor.numel()])
        if self._peers.agree(all(digest in others for digest in own), all):
            return ""
        return self.refusal_of_ranks(state, "each of its ranks has other weights or another optimizer state")  # fmt: skip

    def apply(self, state: str, step: int) -> None:
        """Give the optimizers their new hyperparameters, and say what has changed."""
        if (found := self.edit) is None:
            return
        changed = {*self._changed}
        for path, group, key in _hyperparameters(self._optimizers):
            is_scheduled = key in ("lr", "initial_lr") and "initial_lr" in group
            if path not in changed:
                continue
            if is_scheduled or found.keeps_old_values or found.differs(path, plain(group[key])):
                found.overridden.add(key_of(path))
            else:
                group[key] = settings.noted[path]
        if found.is_extra_rank:
            seed_all("extra rank", self._peers.rank, step)
        lost = {path for path in changed if _is_within(key_of(path), found.overridden)}
        taken, overridden = (self._described(paths) for paths in (changed - lost, lost))
        if self._files:
            self._say(f"{self._what()} changed since {state}")
        if found.changes_ranks and self._saved:
            self._say(
                f"{state} is of {counted(self._saved.rank_count, 'rank')}, so the result will differ from that of an unbroken run"
            )
        if taken:
            self._say(f"the script's new values hold: {_listed(taken)}")
        if overridden:
            why = "training or a scheduler had set them" if found.is_confirmed else "the run began with others"  # fmt: skip
            self._say(f"the state overrides these new values, since {why}: {_listed(overridden)}")

    def _what(self) -> str:
        return first_of(self._files, MAX_NAMED)

    def _described(self, paths: Collection[Path]) -> set[str]:
        """Describe the settings of all ranks. An extra rank's differ from those that it has loaded in any case."""
        assert self.edit is not None
        return self._peers.agree(
            {*map(self._change_in, () if self.edit.is_extra_rank else paths)}, _union
        )

    def _change_in(self, path: Path) -> str:
        assert self.edit is not None
        name, values = spelled(key_of(path)), (self.edit.before[key_of(path)], settings.noted[path])
        old, new = map(repr, values)
        if bytes in map(type, values) or max(len(old), len(new)) > MAX_SHOWN_CHARACTERS:
            return f"'{name}'"
        return f"'{name}' ({old}, now {new})"


def _hyperparameters(optimizers: Sequence[Optimizer]) -> Iterator[tuple[Path, dict[str, Any], str]]:
    for number, optimizer in enumerate(optimizers, 1):
        name = "optimizer" if number == 1 else f"optimizer {number}"
        groups = getattr(optimizer, "param_groups", ())
        for index, group in enumerate(groups):
            owner = ("__main__", name, index) if len(groups) > 1 else ("__main__", name)
            yield from (((*owner, key), group, key) for key in [*group] if key != "params")


def _blob(fields: tuple[Any, ...]) -> Tensor:
    data = zlib.compress(marshal.dumps(fields, 2), 1)
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _fields(blobs: Sequence[Tensor]) -> Iterator[Any]:
    for blob in blobs:
        yield from marshal.loads(zlib.decompress(blob.numpy().data))


def _as_text(arguments: list[str]) -> bytes:
    """Return arguments as the lines of a configuration file."""
    words = (f"\n{word}" if word.startswith("--") or "=" in word else word for word in arguments)
    return " ".join(words).encode(errors="replace")


def _models_of(modules: Mapping[str, nn.Module]) -> Models:
    return [
        (name, zlib.crc32(" ".join(key for key, _ in module.named_parameters()).encode()))
        for name, module in modules.items()
    ]


def _is_sharded(model: nn.Module) -> bool:
    is_split = any(is_sharded(part) or shards.is_gathered(part) for part in model.parameters())
    return is_split or bool(shards.engines_among([*model.modules()]))


def _is_within(path: Path, paths: Collection[Path]) -> bool:
    return any(path[:end] in paths for end in range(1, len(path) + 1))


def _listed(changes: Collection[str]) -> str:
    return first_of(sorted(changes), MAX_NAMED)


def _union(sets: list[set[Any]]) -> set[Any]:
    return set().union(*sets)
