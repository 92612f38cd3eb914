"""Peer authentication: proofs of the cluster key, frame tags, and a node's link security settings.

In the handshake (`frames.py`) both sides send fresh nonces. From the key and the transcript, both
derive four secrets with HKDF (RFC 5869): a proof for each role and a tag key for each direction. A
proof is therefore valid for only one handshake, one role and one pair of processes: it cannot be
replayed, reflected or moved to another link. If TLS does not protect the connection, each later
frame carries a tag that covers its position in the stream, so an attacker who waits for the
handshake to finish cannot add, change, drop, repeat or reorder frames.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from pathlib import Path
from typing import Final

from msgspec import Struct

from distroml.consensus.transport.tls import LinkTls, load_link_tls
from distroml.errors import ConfigError
from distroml.security.credentials import ClusterKeys, load_cluster_keys

TAG_BYTES: Final = 16
"""HMAC-SHA-256 truncated to 128 bits (RFC 2104, 5): a guess is right once in 2^128, and a wrong one ends the link."""
SECRET_BYTES: Final = hashlib.sha256().digest_size
_PURPOSE: Final = b"distroml peer link "
_SEQUENCE: Final = struct.Struct(">Q")


class LinkSecrets(Struct, frozen=True):
    """The secrets that both ends of a connection derive; all are empty if no key is in use."""

    acceptor_proof: bytes = b""
    dialer_proof: bytes = b""
    dialer_tag_key: bytes = b""
    """The key for tags on frames from the dialer to the acceptor."""
    acceptor_tag_key: bytes = b""

    def __repr__(self) -> str:
        return "LinkSecrets()"


NO_SECRETS: Final = LinkSecrets()


def derive_secrets(key: bytes, transcript: bytes) -> LinkSecrets:
    """Derive a link's secrets from the cluster key with HKDF-SHA-256, salted with the transcript."""
    salt = hashlib.sha256(transcript).digest()
    extracted = hmac.digest(salt, key, "sha256")
    return LinkSecrets(
        acceptor_proof=_expand(extracted, b"acceptor proof"),
        dialer_proof=_expand(extracted, b"dialer proof"),
        dialer_tag_key=_expand(extracted, b"dialer frames"),
        acceptor_tag_key=_expand(extracted, b"acceptor frames"),
    )


def _expand(extracted: bytes, label: bytes) -> bytes:
    """Return the first block of HKDF-Expand, which is all that any secret here needs."""
    return hmac.digest(extracted, _PURPOSE + label + b"\x01", "sha256")


class FrameTags:
    """A generator of authentication tags for one direction of a connection, bound to frame order."""

    __slots__ = ("_fresh", "_sequence")

    def __init__(self, key: bytes) -> None:
        self._fresh = hmac.new(key, digestmod=hashlib.sha256)
        self._sequence = 0

    def next(self, header: bytes, body: bytes) -> bytes:
        """Return the next frame's tag and advance the sequence number."""
        mac = self._fresh.copy()
        mac.update(_SEQUENCE.pack(self._sequence) + header)
        mac.update(body)
        self._sequence += 1
        return mac.digest()[:TAG_BYTES]


class LinkSecurity(Struct, frozen=True, kw_only=True):
    """The credentials that a node's links require of peers. By default, peers are not authenticated."""

    keys: ClusterKeys = ClusterKeys()
    tls: LinkTls | None = None

    @property
    def authenticates(self) -> bool:
        """Whether peers are authenticated, so that links may use interfaces other than loopback."""
        return bool(self.keys) or self.tls is not None

    @property
    def tags_frames(self) -> bool:
        """Whether frames need tags. With TLS they do not: it already protects every byte."""
        return bool(self.keys) and self.tls is None

    def as_acceptor(self, transcript: bytes) -> LinkSecrets:
        """Return the acceptor's secrets, derived from the active (first) key."""
        keys = self.keys.all
        return derive_secrets(keys[0], transcript) if keys else NO_SECRETS

    def as_dialer(self, transcript: bytes, proof: bytes) -> LinkSecrets | None:
        """Return the secrets of the accepted key that matches the acceptor's proof, or None."""
        if not self.keys:
            return NO_SECRETS if not proof else None
        matching = None
        for key in self.keys.all:
            secrets = derive_secrets(key, transcript)
            if constant_time_equal(proof, secrets.acceptor_proof):
                matching = secrets
        return matching


def constant_time_equal(actual: bytes, expected: bytes) -> bool:
    """Return whether two byte strings are equal, comparing in constant time."""
    return hmac.compare_digest(actual, expected)


def load_link_security(
    *,
    name: str,
    cluster_id: str,
    cluster_key_file: Path | None = None,
    tls_cert: Path | None = None,
    tls_key: Path | None = None,
    tls_ca: Path | None = None,
) -> LinkSecurity:
    """Load this node's link security from the given files; without any, return `LinkSecurity()`.

    Raises:
        ConfigError: a file is missing, unusable, accessible to other users or not for this node, or
            only some of certificate, key and CA are given.
    """
    keys = load_cluster_keys(cluster_key_file) if cluster_key_file else ClusterKeys()
    files = {"tls_cert": tls_cert, "tls_key": tls_key, "tls_ca": tls_ca}
    missing = [field for field, path in files.items() if path is None]
    if len(missing) == len(files):
        return LinkSecurity(keys=keys)
    if tls_cert is None or tls_key is None or tls_ca is None:
        raise ConfigError(
            f"tls_cert, tls_key and tls_ca belong together; {' and '.join(missing)} is not set. "
            "'distroml certs' makes all three.",
            field=missing[0],
        )
    tls = load_link_tls(
        name=name,
        cluster_id=cluster_id,
        certificate=tls_cert,
        private_key=tls_key,
        authority=tls_ca,
    )
    return LinkSecurity(keys=keys, tls=tls)
