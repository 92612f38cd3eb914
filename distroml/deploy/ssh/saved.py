"""Local storage of an ssh cluster's configuration, keys and login.

They are stored beside the credentials file, because the directory of the hosts file may be uploaded with a job's code.
"""

from __future__ import annotations

import shutil

import msgspec
from msgspec.structs import replace

from distroml.client.login.credentials_file import CredentialsFile, Login
from distroml.client.transport.failover import MAX_URLS
from distroml.client.transport.target import token_in
from distroml.common.decoders import decode_json
from distroml.deploy.ssh.hosts_file import NAME
from distroml.deploy.ssh.plan import Cluster
from distroml.errors import ConfigError
from distroml.security.certificates import write_new
from distroml.security.trust import read_authorities


class SavedCluster:
    """The local directory with one cluster's configuration and keys. Methods may raise ConfigError."""

    def __init__(self, name: str) -> None:
        if not NAME.fullmatch(name):
            raise ConfigError(
                f"--cluster '{name}' must be 1 to 63 letters, digits, '.', '_' or '-'."
            )
        self._name = name
        self._credentials = CredentialsFile.of_user()
        self.directory = self._credentials.path.parent / "clusters" / name
        self.pki = self.directory / "pki"
        self._file = self.directory / "cluster.json"

    def read(self) -> Cluster:
        """Load the cluster's configuration, or return a cluster without hosts if none is saved."""
        try:
            return decode_json(self._file.read_bytes(), type=Cluster)
        except FileNotFoundError:
            return Cluster(name=self._name)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise ConfigError(f"{self._file} cannot be read ({error}); restore it.") from None

    def write(self, cluster: Cluster) -> None:
        text = msgspec.json.format(msgspec.json.encode(cluster))
        write_new(self._file, text, mode=0o600, force=True)

    def all_names(self) -> list[str]:
        """Return the names of all clusters that this user has saved."""
        files = self.directory.parent.glob(f"*/{self._file.name}")
        return sorted(file.parent.name for file in files)

    def authority(self) -> str:
        """Return the cluster's CA certificate, or "" if it has not been created yet.

        The certificate distinguishes this cluster from others with the same name.
        """
        path = self.pki / "ca.crt"
        return read_authorities(path, field="cluster") if path.exists() else ""

    def admin_token(self) -> str:
        """Read the token that the cluster was started with."""
        file = self.pki / "admin-token"
        return token_in(file.read_bytes(), str(file))

    async def log_in(self, cluster: Cluster) -> Login:
        """Make this cluster the command line's default, and return its login.

        An existing login to the cluster is kept. Otherwise the admin token is used.
        """
        urls = tuple(map(cluster.url, cluster.hosts.values()))[:MAX_URLS]
        authority = self.authority()
        admin = Login(urls=urls, token=self.admin_token(), authorities=authority)
        async with self._credentials.editing() as logins:
            earlier = next((login for login in logins if login.authorities == authority), admin)
            others = [login for login in logins if login != earlier and not login.overlaps(urls)]
            logins[:] = [replace(earlier, urls=urls), *others]
            return logins[0]

    async def forget(self) -> None:
        """Delete the cluster's saved login, configuration and keys."""
        if authority := self.authority():
            async with self._credentials.editing() as logins:
                logins[:] = [login for login in logins if login.authorities != authority]
        self._file.unlink()
        shutil.rmtree(self.directory, ignore_errors=True)  # NFS cannot delete the open lock file
