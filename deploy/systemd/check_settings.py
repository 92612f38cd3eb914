"""Part of install.sh: the new version checks the new settings and keys before any of them is in place.

Prints the node's name, and ``isolated`` if it has to run as root.
"""

import shutil
import socket
import sys
from pathlib import Path

from distroml.errors import ConfigError
from distroml.node.config.checked import load
from distroml.node.config.sources import read
from distroml.security.certificates import node_files

SETTINGS = Path("/etc/distroml")


def stage_keys(settings, name, certs, staging):
    """Copy the files that this node needs, and return the flags that point at the copies."""
    own = node_files(certs, name)
    sources = {"tls_ca": certs / "ca.crt", "tls_cert": own.certificate, "tls_key": own.private_key}
    if settings.admin_token_file:
        sources["admin_token_file"] = certs / "admin-token"
    staging.mkdir()
    flags = []
    for field, source in sources.items():
        target = Path(getattr(settings, field))
        if target.parent != SETTINGS:
            raise ConfigError(f"with --certs, set {field} to a file in {SETTINGS}.")
        if not source.is_file():
            raise ConfigError(f"there is no {source}; check --certs and --name.")
        copy = shutil.copyfile(source, staging / target.name)
        copy.chmod(0o600)
        flags.append(f"--{field.replace('_', '-')}={copy}")
    return flags


def main(config, name, certs, staging):
    settings = read([f"--config={config}"], {})
    name = name or settings.name or socket.gethostname().partition(".")[0]
    if settings.name not in ("", name):
        raise ConfigError(f"{config} is for node '{settings.name}', not '{name}'; check --name.")
    if not Path(settings.data_dir).is_absolute():  # the default would change with the user
        raise ConfigError(
            f'{config} needs a whole path, as in data_dir = "/var/lib/distroml/node".'
        )
    keys = stage_keys(settings, name, Path(certs), Path(staging)) if certs else []
    load([f"--config={config}", f"--name={name}", *keys], {})
    print(name, "isolated" if settings.project_users else "")


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except ConfigError as error:
        sys.exit(f"install.sh: {error.detail}")
