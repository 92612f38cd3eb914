"""Opens a dataset by path or URL. In a job, it pins the files so that a restart sees the same sample order.

The node stores the file list and the digest of the index. After a restart, the listed files are indexed again and used
if the digest matches. Otherwise the path's current contents are read, with a warning: pinning never fails a job.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import Counter
from itertools import islice
from pathlib import Path
from typing import Final

import msgspec
import zstandard
from blake3 import blake3
from msgspec import Struct

from distroml.common.decoders import decode_msgpack
from distroml.common.text.quantities import first_of
from distroml.errors import UNDECODABLE, DataAway, DistroMLError, InvalidDataset, Unavailable
from distroml.model.datasets.dataset import Parsing
from distroml.runtime.datasets.cache import wire
from distroml.runtime.datasets.cache.client import NodeLink
from distroml.runtime.datasets.index import FORMAT, unpack
from distroml.runtime.datasets.indexing.build import build_index
from distroml.runtime.datasets.indexing.planning import MAX_FILES
from distroml.runtime.datasets.indexing.streams import once_available
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.reading.opening import own_supply
from distroml.runtime.datasets.reading.waits import with_retries
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.earlier import EarlierStore
from distroml.runtime.datasets.stores.opening import at_commit, open_store, place_of
from distroml.spec.store_urls import is_on_disk

NODE_AWAY_LIMIT_S = 60.0
MAX_NAMED: Final = 3
_RISK: Final = (
    "If the job resumes within an epoch of other files, some samples come twice and others never. 'distroml dataset add' "
    "makes versions that cannot change; pin=False turns this warning off."
)

# Training scripts often filter all warnings, so these are logged.
_log = logging.getLogger("distroml.dataset")
_opens: Counter[str] = Counter()
"""How often this process has opened each path."""
_first_seen: dict[str, int] = {}
"""A hash of each path's file listing at the time when this process first read its pinned files."""


class _Listing(Struct, frozen=True):
    format: int
    url: str
    """The URL that was listed. For a Hub repository, it includes the commit."""
    sizes: dict[str, int]


def open_unpinned(place: str, parsing: Parsing) -> Member:
    """Index and open the current files at an absolute path or URL, without pinning them."""
    url = once_available(lambda: at_commit(place))
    return Member(url, build_index(open_store(url), parsing), own_supply(url))


def pinned(place: str, parsing: Parsing, link: NodeLink) -> Member:
    """Open the path or URL ``place`` with the files that the job pinned before its restart, if they still match.

    Otherwise open the current files, and try to pin them.
    """
    in_run = _within(place, link.address.run_dir)
    key = _key(in_run or place, parsing)
    try:
        pin_state = decode_msgpack(_ask(link, wire.PinOf(key)), type=wire.PinState | None)
    except DistroMLError as error:
        _log.warning("%s is not pinned: %s %s", place, error.detail, _RISK)
        pin_state = None
    if pin_state is None:
        return open_unpinned(place, parsing)
    pin, opens, problem = pin_state.pin, _opens[key] + 1, ""
    if pin and pin_state.applies and pin.varies:
        _log.warning(
            "%s is not pinned: the job has opened it with different files. %s", place, _RISK
        )
    elif pin and pin_state.applies and opens <= pin.opens:
        try:
            earlier = unpack(_ask(link, wire.PinnedFiles(key)), _Listing)
            now = _listed(place if place_of(place).scheme == "file" else earlier.url)
            seen = hash(tuple(now.sizes.items()))
            if _first_seen.setdefault(key, seen) != seen:
                # The caller is looking for new files, which the survivors of a recovery would also see.
                opens = pin.opens + 1
                raise InvalidDataset("Its files have changed since this process last opened it.")
            member = _as_before(
                place, parsing, earlier, now, pin.digest, pin_state.formed_at if in_run else None
            )
        except (DistroMLError, OSError, *UNDECODABLE) as error:
            problem = str(error)
        else:
            _opens[key] = opens
            return member
    listing = _listed(once_available(lambda: at_commit(place)))
    member = _indexed(listing, parsing)
    _opens[key], digest = opens, member.index.digest
    if pin and pin.is_inherited and digest != pin.digest:
        _log.warning(
            "%s has changed since the job that this one continues opened it, and is read as it is now. %s",
            place,
            _RISK,
        )
    elif pin and problem and digest != pin.digest:
        _log.warning(
            "%s has changed since the job first opened it, and is read as it is now: %s %s",
            place,
            problem,
            _RISK,
        )
    try:
        encoded = zstandard.compress(msgspec.msgpack.encode(listing))
        _ask(link, wire.PinFiles(key, digest, pin_state.generation, opens), encoded)
    except DistroMLError as error:
        _log.warning("%s is not pinned: %s %s", place, error.detail, _RISK)
    return member


def _as_before(
    place: str,
    parsing: Parsing,
    earlier: _Listing,
    now: _Listing,
    digest: str,
    own_since: float | None,
) -> Member:
    """Index the pinned files. Raise ``InvalidDataset`` if they no longer represent the dataset.

    Args:
        earlier: the pinned file listing.
        now: the current file listing.
        digest: the pinned index's digest, which the result must match.
        own_since: the time of the restart, for a path in the run's directory. Newer files there were just written by
            the script, which intends to read them.
    """
    added = [name for name, size in now.sizes.items() if size > earlier.sizes.get(name, -1)]
    if own_since is not None:
        for name in added:
            if os.path.getmtime(place if os.path.isfile(place) else Path(place, name)) > own_since:
                raise InvalidDataset(f"The job has written {name!r} since its restart.")
    # A file that is gone may have had no samples, so only the digest decides.
    sizes = {
        name: min(size, now.sizes[name])
        for name, size in earlier.sizes.items()
        if name in now.sizes
    }
    has_grown = not sizes.keys().isdisjoint(added)
    with contextlib.suppress(InvalidDataset):
        member = _indexed(_Listing(FORMAT, now.url, sizes), parsing, has_grown=has_grown)
        if member.index.digest == digest:
            if added:
                _log.warning(
                    "%s is read as the job first opened it, so that samples keep their order. Added or appended since, "
                    "and left out: %s. Pass pin=False to read what is there now.",
                    place,
                    first_of(added, MAX_NAMED),
                )
            return member
    changed = [name for name, size in earlier.sizes.items() if now.sizes.get(name) != size]
    raise InvalidDataset(
        f"Removed or rewritten: {first_of(changed, MAX_NAMED)}."
        if changed
        else "Its files have other contents."
    )


def _listed(url: str) -> _Listing:
    store = open_store(url)
    files = once_available(lambda: sorted(islice(store.list(), MAX_FILES + 1)))
    return _Listing(FORMAT, url, {file.name: file.size_bytes for file in files})


def _indexed(listing: _Listing, parsing: Parsing, *, has_grown: bool = False) -> Member:
    store = EarlierStore(open_store(listing.url), listing.sizes)
    # The cache in front of a bucket would treat a file that has grown as replaced.
    supply = DirectSupply(store) if has_grown or is_on_disk(store.url) else own_supply(listing.url)
    return Member(listing.url, build_index(store, parsing), supply)


def _within(place: str, run_dir: str) -> str:
    """Return ``place`` relative to the run's directory, whose path differs between nodes; empty if it lies outside."""
    for directory in (Path(place), *Path(place).parents) if os.path.isabs(place) else ():
        with contextlib.suppress(OSError):
            if directory.samefile(run_dir):  # scripts see it mounted at another path
                return os.path.relpath(place, directory)
    return ""


def _key(place: str, parsing: Parsing) -> str:
    """Return the pin key for a path and its options. Defaults are omitted, so new options do not change the key."""
    defaults = msgspec.structs.asdict(Parsing())
    options = {
        name: value
        for name, value in msgspec.structs.asdict(parsing).items()
        if value != defaults[name]
    }
    return blake3(
        msgspec.msgpack.encode((os.fsencode(place), options), order="deterministic")
    ).hexdigest(16)


def _ask(link: NodeLink, request: wire.Request, data: bytes = b"") -> bytes:
    """Send a request to the node, retrying through an election or a restart of the node."""
    failed_s: float | None = None

    def attempt() -> bytes:
        nonlocal failed_s
        try:
            return link.ask(request, data)[1]
        except DataAway as error:
            failed_s = failed_s or time.monotonic()
            if time.monotonic() - failed_s >= NODE_AWAY_LIMIT_S:
                raise Unavailable(error.detail) from None
            raise

    return with_retries(attempt, what="the pin of a dataset")
