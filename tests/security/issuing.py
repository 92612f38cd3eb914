"""Certificates as an authority other than ``distroml certs`` issues them."""

from __future__ import annotations

import ipaddress
import secrets
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    BestAvailableEncryption,
    Encoding,
    NoEncryption,
    PrivateFormat,
)


class Issued:
    """A server's certificate if it has an address, else an authority's. Without an issuer it signs itself."""

    def __init__(self, issuer: Issued | None = None, address: str = "", *, days: int = 90) -> None:
        self.key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name.from_rfc4514_string(f"CN={secrets.token_hex(4)}")
        signer, public, now = issuer or self, self.key.public_key(), datetime.now(UTC)
        builder = x509.CertificateBuilder(
            signer.name,
            self.name,
            public,
            x509.random_serial_number(),
            now - timedelta(9),
            now + timedelta(days),
        )
        builder = builder.add_extension(x509.BasicConstraints(not address, None), critical=True)
        for extension in (
            x509.SubjectKeyIdentifier.from_public_key(public),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.key.public_key()),
            x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address(address))])
            if address
            else _SIGNS_CERTIFICATES,
        ):
            builder = builder.add_extension(extension, critical=False)
        self.certificate = builder.sign(signer.key, hashes.SHA256())
        self.chain: bytes = self.certificate.public_bytes(Encoding.PEM) + (
            issuer.chain if issuer else b""
        )

    def write(self, directory: Path, passphrase: bytes = b"") -> tuple[Path, Path]:
        """The files of its chain and its key."""
        directory.mkdir(exist_ok=True)
        chain, key = directory / "tls.crt", directory / "tls.key"
        encryption = BestAvailableEncryption(passphrase) if passphrase else NoEncryption()
        chain.write_bytes(self.chain)
        key.touch(0o600)
        key.write_bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, encryption))
        return chain, key


_SIGNS_CERTIFICATES = x509.KeyUsage(*[False] * 5, True, *[False] * 3)
