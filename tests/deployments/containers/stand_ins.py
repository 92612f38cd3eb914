"""Images in place of those that the compose file pulls: this machine's programs, with the users and variables of the real ones."""

import re
import shutil
import sys
from pathlib import Path

from tests.deployments.containers.building import BASE, add_files, output_of
from tests.deployments.tools import program

POSTGRES = """
export PATH={folder}:$PATH PGDATA=/var/lib/postgresql/data
if [ "$(id -u)" = 0 ]; then
    id postgres || useradd --uid 999 postgres
    install -d -o postgres -m 700 $PGDATA /run/postgresql
    exec setpriv --reuid 999 sh -e "$0"
fi
if [ ! -e $PGDATA/PG_VERSION ]; then
    initdb --no-sync --encoding UTF8 --username "$POSTGRES_USER" --pwfile "$POSTGRES_PASSWORD_FILE"
    echo "host all all all scram-sha-256" >> $PGDATA/pg_hba.conf
    echo "CREATE DATABASE $POSTGRES_USER" | postgres --single postgres
fi
exec postgres -h '*' -c jit=off
"""
PROMETHEUS = """
chown 65534 /prometheus
exec setpriv --reuid 65534 prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus
"""
S3 = """
chown 1000 /data
cd /data
exec setpriv --reuid 1000 weed -logtostderr=true "$@"
"""
# Debian has no Grafana. This lets a test see what its user would find.
GRAFANA = "exec sleep infinity"


def build_stand_ins(podman, services):
    """Makes an image under the name that each of these services of the compose file asks for."""
    weed = program("weed", Path(sys.prefix) / "seaweedfs" / "bin")
    postgres = Path(program("initdb", *Path("/usr/lib/postgresql").glob("*/bin"))).resolve().parent
    root = podman.directory / "stand-in"

    def finish(service, script, *settings):
        root.mkdir(exist_ok=True)
        (root / "start").write_text(script)
        entrypoint = '--entrypoint=["sh", "-e", "/start"]'
        add_files(podman, BASE, root, services[service]["image"], entrypoint, *settings)

    _install(root, weed)
    finish("s3", S3)
    _install(root, program("prometheus"))
    finish("prometheus", PROMETHEUS)
    for folder in (postgres.parent, Path("/usr/share/postgresql"), Path("/usr/share/zoneinfo")):
        shutil.copytree(folder, root / folder.relative_to("/"), symlinks=True)
    _install(root, postgres / "psql")
    _copy_libraries(root, postgres / "postgres")
    finish("postgres", POSTGRES.format(folder=postgres), "--stop-signal=SIGINT")
    finish("grafana", GRAFANA, "--user=472", "--stop-signal=SIGKILL")


def _install(root, executable):
    _copy(executable, root / "usr/local/bin")
    _copy_libraries(root, executable)


def _copy_libraries(root, executable):
    """Copy an executable's shared libraries. The base image's own come first in the search path."""
    for library in re.findall(r"=> (/\S+)", output_of("ldd", executable)):
        _copy(library, root / "usr/lib")


def _copy(file, folder):
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(file, folder)
