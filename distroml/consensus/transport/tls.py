"""Mutual TLS 1.3 of peer links, without I/O: bytes in, bytes out.

Both sides show a certificate of the cluster's CA that names them: `distroml://CLUSTER/node/NAME` as
a subject alternative name. Host names are not checked: a node is who its certificate says, wherever
it runs. `connections.py` moves the bytes, so that deadlines, limits and counters of the handshake
are the same with and without TLS.
"""

from __future__ import annotations

import contextlib
import hashlib
import ssl
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.text.decoding import saved_as
from distroml.consensus.transport.frames import BadFrame
from distroml.errors import ConfigError
from distroml.model.reports import CredentialFact
from distroml.security.credentials import node_uri, read_private, read_public
from distroml.security.trust import certificates_in

MAX_TLS_HANDSHAKE_BYTES: Final = 64 * 1024
"""Limit on bytes received before a peer presents its certificate; ample for a chain of a few."""
_READ_BYTES: Final = 64 * 1024

_FAILURES: Final = {
    "WRONG_VERSION_NUMBER": "it does not speak TLS",
    "HTTP_REQUEST": "it does not speak TLS",
    "UNSUPPORTED_PROTOCOL": "it does not speak TLS 1.3",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "it has no certificate",
    "TLSV1_ALERT_UNKNOWN_CA": "it does not know the CA of this node's certificate",
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "this node's certificate has expired",
    "SSLV3_ALERT_BAD_CERTIFICATE": "it does not accept this node's certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "it asks for a certificate",
}
_ABOUT_CERTIFICATES: Final = frozenset({"PEER_DID_NOT_RETURN_A_CERTIFICATE"})


class _Files(NamedTuple):
    certificate: Path
    private_key: Path
    authority: Path

    def read(self) -> tuple[bytes, bytes, bytes]:
        key = read_private(self.private_key, what="TLS key", field="tls_key")
        certificate = read_public(self.certificate, what="TLS certificate", field="tls_cert")
        return certificate, key, read_public(self.authority, what="CA certificate", field="tls_ca")


class _Loaded(NamedTuple):
    server: ssl.SSLContext
    client: ssl.SSLContext
    facts: dict[Path, CredentialFact]
    digest: bytes
    """The digest of the files from before OpenSSL read them, so that a concurrent change is detected."""


class LinkTls:
    """A node's server and client TLS contexts for peer links, reloaded by `security.renewal`."""

    def __init__(self, name: str, cluster_id: str, files: _Files) -> None:
        self._name, self.cluster_id, self._files = name, cluster_id, files
        self._loaded = _load(name, cluster_id, files, files.read())
        self.refused = ""

    def reload(self, now: float) -> bool:
        """Reload the TLS files for new connections, and return whether they had changed.

        Invalid files raise ConfigError, and the previous contexts stay in use.
        """
        contents = self._files.read()
        if _digest(contents) == self._loaded.digest:
            return False
        self._loaded = _load(self._name, self.cluster_id, self._files, contents)
        return True

    def in_use(self) -> dict[Path, CredentialFact]:
        return self._loaded.facts

    def accept(self) -> TlsEndpoint:
        return TlsEndpoint(self._loaded.server, server_side=True)

    def dial(self) -> TlsEndpoint:
        return TlsEndpoint(self._loaded.client, server_side=False)

    def names(self, endpoint: TlsEndpoint, peer: str) -> bool:
        """Return whether the certificate at the other end of `endpoint` identifies node `peer`."""
        return node_uri(self.cluster_id, peer) in endpoint.peer_uris()


class TlsEndpoint:
    """One end of one TLS connection in memory. Raises BadFrame for whatever the peer did wrong."""

    def __init__(self, context: ssl.SSLContext, *, server_side: bool) -> None:
        self.server_side = server_side
        self.secured = False
        """Whether the peer has presented a certificate from the cluster's CA, with no TLS error since."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server_side)
        self._heard_bytes = 0

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the wire, continue the handshake, and return the decrypted data."""
        self._incoming.write(data)
        if not self.secured:
            self._heard_bytes += len(data)
            if not self.handshake():
                if self._heard_bytes > MAX_TLS_HANDSHAKE_BYTES:
                    raise BadFrame("oversize", "a TLS handshake does not complete")
                return b""
        return self._read()

    def handshake(self) -> bool:
        """Advance the handshake, and return whether it is complete and the peer verified."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return False
        except ssl.SSLError as error:
            raise _refusal(error) from error
        self.secured = True
        return True

    def _read(self) -> bytes:
        parts: list[bytes] = []
        try:
            while part := self._tls.read(_READ_BYTES):
                parts.append(part)
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        except ssl.SSLError as error:
            self.secured = False
            raise _refusal(error) from error
        return b"".join(parts)

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data` and return the bytes to send."""
        rest = memoryview(data)
        while rest:
            rest = rest[self._tls.write(rest) :]
        return self.outgoing()

    def outgoing(self) -> bytes:
        """Return the pending handshake or alert bytes to send."""
        return self._outgoing.read()

    def peer_uris(self) -> frozenset[str]:
        """Return the URIs in the peer's verified certificate."""
        certificate = self._tls.getpeercert() if self.secured else None
        names = (certificate or {}).get("subjectAltName", ())
        return frozenset(
            entry[1]
            for entry in names
            if isinstance(entry, tuple) and len(entry) == 2 and entry[0] == "URI"
            if isinstance(entry[1], str)
        )

    def peer_expires_at(self) -> float:
        """Return the expiry time of the peer's certificate. The handshake must be complete."""
        return ssl.cert_time_to_seconds(str((self._tls.getpeercert() or {})["notAfter"]))

    def peer_names(self) -> str:
        """Return the peer's URIs formatted for messages, or "" if there are none."""
        return ", ".join(sorted(self.peer_uris()))


def _refusal(error: ssl.SSLError) -> BadFrame:
    if isinstance(error, ssl.SSLCertVerificationError):
        return BadFrame(
            "certificate", f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
        )
    known = _FAILURES.get(error.reason or "", f"TLS failed: {error.reason or error}")
    return BadFrame("certificate" if error.reason in _ABOUT_CERTIFICATES else "tls", known)


# ---------------------------------------------------------------------- from files


def load_link_tls(
    *, name: str, cluster_id: str, certificate: Path, private_key: Path, authority: Path
) -> LinkTls:
    """Load a node's PEM files, and validate them with an in-memory handshake against itself.

    Raises:
        ConfigError: a file is unusable, the key is accessible to other users or belongs to another
            certificate, or the certificate is not signed by this CA, not valid now, or names
            another node.
    """
    return LinkTls(name, cluster_id, _Files(certificate, private_key, authority))


def _load(
    name: str, cluster_id: str, files: _Files, contents: tuple[bytes, bytes, bytes]
) -> _Loaded:
    certificate, key, ca = contents
    causes = saved_as(certificate) or saved_as(key), saved_as(ca)
    server, client = (
        _context(purpose, *files, causes)
        for purpose in (ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT)
    )
    try:
        dialer = _self_handshake(server, client)
    except BadFrame as error:
        raise ConfigError(
            f"TLS certificate {files.certificate} does not work with CA {files.authority}: {error}.",
            field="tls_cert",
        ) from None
    if node_uri(cluster_id, name) not in dialer.peer_uris():
        raise ConfigError(
            f"TLS certificate {files.certificate} is for {dialer.peer_names() or 'no node'}; this node is "
            f"{node_uri(cluster_id, name)}. 'distroml certs node {name}' makes the right one.",
            field="tls_cert",
        )
    ends = (dialer.peer_expires_at(), *map(_expires_at, certificates_in(certificate)[1:]))
    own = CredentialFact(use="links", expires_at=min(filter(None, ends)))
    facts = {files.authority: _authority_fact(server, certificates_in(ca)), files.certificate: own}
    return _Loaded(server, client, facts, _digest(contents))


def _digest(contents: tuple[bytes, bytes, bytes]) -> bytes:
    return hashlib.sha256(b"\0".join(contents)).digest()


def _authority_fact(server: ssl.SSLContext, authorities: list[str]) -> CredentialFact:
    """Describe the trusted CAs, with the expiry time of the one that signed this node's certificate.

    During a CA rotation the file contains two, and the other's expiry does not matter here.
    """
    signers = (authority for authority in authorities if _has_signed(authority, server))
    signer = max(signers, key=lambda authority: _expires_at(authority) or 0.0, default=None)
    return CredentialFact(
        use="links_ca",
        expires_at=_expires_at(signer) if signer else None,
        shown=_fingerprint(signer) if signer else "",
        accepted=tuple(map(_fingerprint, authorities)),
    )


def _trusting(authority: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    with contextlib.suppress(ssl.SSLError):  # it was being written; the digest has changed since
        context.load_verify_locations(cadata=authority)
    return context


def _has_signed(authority: str, server: ssl.SSLContext) -> bool:
    dialer = TlsEndpoint(_trusting(authority), server_side=False)
    with contextlib.suppress(BadFrame):
        _greet(dialer, TlsEndpoint(server, server_side=True))
    return dialer.secured


def _expires_at(authority: str) -> float | None:
    certificates = _trusting(authority).get_ca_certs()
    return ssl.cert_time_to_seconds(str(certificates[0]["notAfter"])) if certificates else None


def _fingerprint(certificate: str) -> str:
    return hashlib.sha256("".join(certificate.split()).encode()).hexdigest()[:8]


def _context(
    purpose: ssl._SSLMethod,
    certificate: Path,
    private_key: Path,
    authority: Path,
    causes: tuple[str, str],
) -> ssl.SSLContext:
    context = ssl.SSLContext(purpose)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the node's URI is checked instead
    context.verify_mode = ssl.CERT_REQUIRED
    if purpose == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # every connection shows its certificate
    try:
        context.load_cert_chain(certificate, private_key, password=_no_password)
    except (ssl.SSLError, OSError, ValueError) as error:
        raise ConfigError(
            f"TLS certificate {certificate} with key {private_key} cannot be used: {_words(error)}. "
            f"Both must be PEM, the key without a passphrase and of this certificate.{causes[0]}",
            field="tls_cert",
        ) from None
    try:
        context.load_verify_locations(authority)
    except (ssl.SSLError, OSError) as error:
        raise ConfigError(
            f"CA certificate {authority} cannot be used: {_words(error)}. It must be PEM.{causes[1]}",
            field="tls_ca",
        ) from None
    return context


def _no_password() -> str:
    # Without this OpenSSL would ask on the terminal, which a service does not have.
    raise ValueError("the key is encrypted")


def _words(error: Exception) -> str:
    reason = getattr(error, "reason", None)
    return str(reason or error).replace("_", " ").lower()


def _self_handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> TlsEndpoint:
    """Run a full handshake in memory and return the dialing end. Raises BadFrame on failure."""
    dialer, acceptor = TlsEndpoint(client, server_side=False), TlsEndpoint(server, server_side=True)
    _greet(dialer, acceptor)
    acceptor.receive(dialer.outgoing())
    return dialer


def _greet(dialer: TlsEndpoint, acceptor: TlsEndpoint) -> None:
    """Run the first half of a handshake, in which the dialer verifies the acceptor's certificate."""
    dialer.handshake()
    acceptor.receive(dialer.outgoing())
    dialer.receive(acceptor.outgoing())
