"""Unpacks the Slurm of a newer Debian release into a folder, with its own C library: ``make slurm-tools``.

Nothing is installed, and the system's own package lists stay as they are.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

PACKAGES = ("munge", "slurmctld", "slurmd", "slurm-client")
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
PROGRAMS = (
    *("munged", "slurmctld", "slurmd", "slurmstepd"),
    *("salloc", "sbatch", "scancel", "scontrol", "sinfo", "squeue", "srun"),
)


def download(release, scratch):
    """Return the files of the packages, and of all that they depend on."""
    for name in ("lists/partial", "archives/partial"):
        (scratch / name).mkdir(parents=True)
    source = f"deb [signed-by={KEYRING}] http://deb.debian.org/debian {release} main\n"
    (scratch / "sources.list").write_text(source)
    places = {
        "Etc::sourcelist": scratch / "sources.list",
        "Etc::sourceparts": "-",
        "State::lists": scratch / "lists",
        "State::status": "/dev/null",
        "Cache": scratch,
    }
    apt = ["apt-get", "-qq", *(f"-oDir::{name}={path}" for name, path in places.items())]
    subprocess.run([*apt, "update"], check=True)
    fetch = "install", "--download-only", "--no-install-recommends"
    subprocess.run([*apt, *fetch, *PACKAGES], check=True)
    return sorted(scratch.glob("archives/*.deb"))


def unpack(release, folder):
    """Fill ``folder``. Its ``bin`` and ``plugins`` are for use, and the latter appears last."""
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "bin").mkdir(parents=True)
    root = folder / "root"
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o755)  # apt downloads as another user
        for package in download(release, Path(scratch)):
            subprocess.run(["dpkg-deb", "--extract", package, root], check=True)
    (plugins,) = root.glob("usr/lib/*/slurm-wlm")
    (loader,) = plugins.parent.glob("ld-linux*")
    # Unlike LD_LIBRARY_PATH, this path is not inherited by the jobs, and unlike a RUNPATH it serves the plugins too.
    libraries = "--force-rpath", "--set-rpath", f"{plugins}:{plugins.parent}"
    for name in PROGRAMS:
        (found,) = [*root.glob(f"usr/*bin/{name}-wlm")] or root.glob(f"usr/*bin/{name}")
        program = shutil.copy(found, folder / "bin" / name)
        subprocess.run(["patchelf", "--set-interpreter", loader, *libraries, program], check=True)
    (folder / "plugins").symlink_to(plugins)


if __name__ == "__main__":
    unpack(sys.argv[1], Path(sys.argv[2]).resolve())
