"""The TLS certificate of a node's API, which can be replaced while the node runs."""

from __future__ import annotations

import contextlib
import hashlib
import ssl
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from distroml.common.text.decoding import saved_as
from distroml.errors import ConfigError
from distroml.model.reports import CredentialFact
from distroml.security.credentials import read_private, read_public
from distroml.security.renewal import utc
from distroml.security.trust import certificates_in

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's X509_V_FLAG_NO_CHECK_TIME, for which Python has no name."""


class _Loaded(NamedTuple):
    context: ssl.SSLContext
    certificate: str
    valid_from: float
    expires_at: float
    digest: bytes
    """The digest of both files. Times and sizes would miss changes such as a repointed symlink."""


class ServerCertificate:
    """A certificate (with its chain) and key in two PEM files.

    An expired certificate is accepted at startup: the node still has to vote and to run its workers.

    Args:
        setting: ``https`` or ``tls``, for errors that name ``https_cert`` or ``tls_key``.

    Raises:
        ConfigError: the files cannot be read or do not belong together.
    """

    def __init__(self, certificate: Path, key: Path, *, setting: str = "https") -> None:
        self.path, self._key_path = certificate.absolute(), key.absolute()  # links stay links
        self._field, self._key_field = f"{setting}_cert", f"{setting}_key"
        self._loaded = self._load(*self._read())
        self.refused = ""

    @property
    def context(self) -> ssl.SSLContext:
        """The SSL context for new connections."""
        return self._loaded.context

    @property
    def expires_at(self) -> float:
        return self._loaded.expires_at

    def in_use(self) -> dict[Path, CredentialFact]:
        return {self.path: CredentialFact(use="api", expires_at=self.expires_at)}

    def covers(self, host: str) -> bool:
        """Return whether the certificate is valid for this host name or address."""
        try:
            _handshake(self.context, self._loaded.certificate, host.rstrip("."))
        except ValueError:  # a mismatch, or a name that TLS cannot carry
            return False
        return True

    def reload(self, now: float) -> bool:
        """Reload the certificate and key, and return whether they had changed.

        Raises:
            ConfigError: the files are invalid; the previous certificate stays in use.
        """
        pair = self._read()
        if _digest(*pair) == self._loaded.digest:
            return False
        loaded = self._load(*pair)
        if not loaded.valid_from <= now < loaded.expires_at:
            raise ConfigError(
                f"{self.path} is valid only from {utc(loaded.valid_from)} to {utc(loaded.expires_at)}.",
                field=self._field,
            )
        self._loaded = loaded
        return True

    def _read(self) -> tuple[bytes, bytes]:
        return (
            read_public(self.path, what="certificate", field=self._field),
            read_private(self._key_path, what="private key", field=self._key_field),
        )

    def _load(self, chain: bytes, key: bytes) -> _Loaded:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION
        context.set_alpn_protocols(["http/1.1"])
        certificates = certificates_in(chain)
        if not certificates:
            raise ConfigError(f"{self.path} holds no complete PEM certificate.", field=self._field)
        try:
            context.load_cert_chain(self.path, self._key_path, password=self._refuse_passphrase)
            valid_from, expires_at = _validity(context, certificates[0])
        except OSError as error:
            raise ConfigError(
                f"{self.path} and {self._key_path} cannot be used: {_cause(error)}.{saved_as(chain) or saved_as(key)}",
                field=self._field,
            ) from None
        return _Loaded(context, certificates[0], valid_from, expires_at, _digest(chain, key))

    def _refuse_passphrase(self) -> NoReturn:
        """Reject an encrypted key, for which OpenSSL would block on a terminal prompt."""
        raise ConfigError(
            f"private key {self._key_path} has a passphrase; 'openssl pkey -in OLD -out NEW' removes it.",
            field=self._key_field,
        )


def _validity(context: ssl.SSLContext, certificate: str) -> tuple[float, float]:
    fields = _handshake(context, certificate)
    return ssl.cert_time_to_seconds(fields["notBefore"]), ssl.cert_time_to_seconds(
        fields["notAfter"]
    )


def _handshake(
    context: ssl.SSLContext, certificate: str, host: str | None = None
) -> dict[str, Any]:
    """Run a handshake in memory and return the certificate fields that a client sees.

    This needs no X.509 library, and it proves that the context can serve connections.
    """
    trusting = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trusting.check_hostname = host is not None
    trusting.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | _NO_CHECK_TIME
    trusting.load_verify_locations(cadata=certificate)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = trusting.wrap_bio(down, up, server_hostname=host)
    server = context.wrap_bio(up, down, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    return client.getpeercert() or {}


def _cause(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"clients would refuse the certificate ({error.verify_message})"
    if not isinstance(error, ssl.SSLError):
        return str(error.strerror)
    reason = getattr(error, "reason", None) or ""
    if "MISMATCH" in reason or reason == "NO_CERTIFICATE_ASSIGNED":
        return "the key does not belong to the first certificate of the file"
    if reason.endswith(("TOO_SMALL", "TOO_WEAK")):
        return "a key is too short, or a signature too weak"
    return "one of them is truncated, or is not PEM"


def _digest(chain: bytes, key: bytes) -> bytes:
    return hashlib.sha256(chain + key).digest()
