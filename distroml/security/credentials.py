"""Node credentials: the cluster key file, and the URIs that identify nodes in certificates.

Nodes and ``distroml certs`` share this module. Keys never appear in a ``repr``, a log line or an error; ``key_id``
distinguishes them without revealing them.
"""

from __future__ import annotations

import base64
import binascii
import hmac
import os
import secrets
import stat
import sys
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from distroml.common.text.decoding import recoded
from distroml.common.text.lookalikes import lookalike
from distroml.common.text.values import unwrapped
from distroml.errors import ConfigError

KEY_BYTES: Final = 32
MAX_KEY_BYTES: Final = 256
MIN_DISTINCT_BYTES: Final = 16
"""The minimum number of distinct bytes in a key, to reject patterns. A random key has about 30."""
MAX_KEYS: Final = 2
"""The maximum number of keys in a key file: the active one, and one more during a rotation."""
MAX_FILE_BYTES: Final = 64 * 1024
"""Size limit of a key or PEM file; anything larger must be the wrong file."""
KEY_HEADING: Final = "# DistroML cluster key"
_TOO_OPEN: Final = stat.S_IRWXO | stat.S_IWGRP
URI_SCHEME: Final = "distroml://"


class ClusterKeys:
    """The keys in a cluster key file: the first is active, and all are accepted. Falsy if empty."""

    __slots__ = ("all", "path")

    def __init__(self, *keys: bytes, path: Path | None = None) -> None:
        self.all = keys
        self.path = path

    def __bool__(self) -> bool:
        return bool(self.all)

    def __repr__(self) -> str:
        return f"ClusterKeys({', '.join(map(key_id, self.all))})"


def key_id(key: bytes) -> str:
    """Return an eight-character id for comparing keys, which reveals nothing about the key."""
    return hmac.digest(key, b"distroml cluster key id", "sha256").hex()[:8]


def new_key() -> str:
    """Generate a random cluster key and return the contents of its key file."""
    return (
        f"{KEY_HEADING}: the same file on every node, readable by its owner only.\n"
        f"{secrets.token_hex(KEY_BYTES)}\n"
    )


def load_cluster_keys(path: Path, *, field: str = "cluster_key_file") -> ClusterKeys:
    """Load a key file: one or two lines of hexadecimal or base64, plus ``#`` comment lines.

    Raises:
        ConfigError: the file cannot be read, is open to other users, or a line is not a valid key.
    """
    raw = recoded(read_private(path, what="cluster key file", field=field))
    text = raw.decode("ascii", "replace")
    lines = [(number, line.strip()) for number, line in enumerate(text.splitlines(), 1)]
    copied = lookalike(raw.decode(errors="replace"))
    hint = "'distroml certs key --out FILE' makes a good one"
    keys = [
        parse_key(line, f"line {number} of cluster key file {path}", hint, field, copied)
        for number, line in lines
        if line and not line.startswith("#")
    ]
    if not keys:
        raise ConfigError(f"cluster key file {path} holds no key; {hint}.", field=field)
    if len(keys) > MAX_KEYS:
        raise ConfigError(
            f"cluster key file {path} holds {len(keys)} keys; at most {MAX_KEYS}: the one in use and the next "
            "or previous one.",
            field=field,
        )
    if len(set(keys)) < len(keys):
        raise ConfigError(
            f"cluster key file {path} holds the same key twice; remove one line.", field=field
        )
    return ClusterKeys(*keys, path=path)


def parse_key(
    line: str, where: str, hint: str, field: str | None = None, copied: str = ""
) -> bytes:
    """Decode a hexadecimal or base64 key. Raises ConfigError if it is malformed or weak.

    The other arguments are for the error: ``where`` locates the key, ``hint`` says how to get a valid one, and
    ``copied`` points out a pasted lookalike character.
    """
    try:
        key = _decode_key(unwrapped(line))
    except (binascii.Error, ValueError):
        raise ConfigError(
            f"{where} is neither hexadecimal nor base64; {hint}.{copied}", field=field
        ) from None
    if not KEY_BYTES <= len(key) <= MAX_KEY_BYTES:
        raise ConfigError(
            f"{where} is a key of {len(key)} bytes; it must have {KEY_BYTES} to {MAX_KEY_BYTES}; {hint}.",
            field=field,
        )
    if len(set(key)) < MIN_DISTINCT_BYTES:
        raise ConfigError(
            f"{where} is not random (only {len(set(key))} different bytes); {hint}.", field=field
        )
    return key


def _decode_key(line: str) -> bytes:
    # Hexadecimal digits are base64 letters too, so they are tried first.
    try:
        return bytes.fromhex(line)
    except ValueError:
        return base64.b64decode(line, validate=True)


def read_private(
    path: Path, *, what: str, field: str | None, max_bytes: int = MAX_FILE_BYTES, group: bool = True
) -> bytes:
    """Read a file that must be private to its owner, or readable by its group if ``group`` is set.

    Raises:
        ConfigError: it cannot be read, is not a regular file, is too large, or others may read or
            change it.
    """
    data, mode = _read(path, what, field, max_bytes)
    if sys.platform == "win32":  # access lists decide there, and every mode reads as 0666
        return data
    if mode & _TOO_OPEN or (mode & stat.S_IRGRP and not group):
        raise ConfigError(
            f"{what} {path} has mode {stat.S_IMODE(mode):04o}: other users can read or change it. "
            f"Run: chmod 600 {path}",
            field=field,
        )
    return data


def read_public(path: Path, *, what: str, field: str, max_bytes: int = MAX_FILE_BYTES) -> bytes:
    """Read a small file without checking its permissions.

    Raises:
        ConfigError: it cannot be read, is not a regular file or is too large.
    """
    return _read(path, what, field, max_bytes)[0]


def _read(path: Path, what: str, field: str | None, max_bytes: int) -> tuple[bytes, int]:
    try:
        # Without O_NONBLOCK a FIFO given by mistake would hold up the start for ever.
        descriptor = os.open(path, os.O_RDONLY | getattr(os, "O_NONBLOCK", 0))
        with open(descriptor, "rb") as file:
            mode = os.fstat(descriptor).st_mode
            data = file.read(max_bytes + 1) if stat.S_ISREG(mode) else b""
    except OSError as error:
        raise ConfigError(
            f"{what} {path} cannot be read: {error.strerror or error}.", field=field
        ) from None
    if not stat.S_ISREG(mode):
        raise ConfigError(f"{what} {path} is not a plain file.", field=field)
    if len(data) > max_bytes:
        raise ConfigError(
            f"{what} {path} is larger than {max_bytes} bytes; is it the right file?",
            field=field,
        )
    return data, mode


# ---------------------------------------------------------------------- names in certificates


def cluster_uri(cluster_id: str) -> str:
    """Return the URI that identifies a cluster in its CA's certificate."""
    return URI_SCHEME + quote(cluster_id, safe="")


def node_uri(cluster_id: str, name: str) -> str:
    """Return the URI that identifies a node in its certificate: ``distroml://CLUSTER/node/NAME``.

    Names are percent-encoded, so none can look like another one.
    """
    return f"{cluster_uri(cluster_id)}/node/{quote(name, safe='')}"


def read_uri(uri: str) -> tuple[str, str | None] | None:
    """Parse a certificate URI into (cluster id, node name), or return None if it is not ours.

    The node name is None for a CA's URI.
    """
    if not uri.startswith(URI_SCHEME):
        return None
    cluster, *rest = uri.removeprefix(URI_SCHEME).split("/")
    if not rest:
        return unquote(cluster), None
    if len(rest) == 2 and rest[0] == "node":
        return unquote(cluster), unquote(rest[1])
    return None
