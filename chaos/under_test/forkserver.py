"""``python -m chaos.under_test.forkserver``: DistroML's forkserver with failpoints, mutants and crash points."""

from __future__ import annotations

from chaos.under_test import deaths, edits, failpoints


def main() -> None:
    """Install the hooks and run the forkserver."""
    failpoints.install_if_asked()
    edits.install_if_asked()
    from distroml.runtime.worker.forkserver import main as forkserver

    deaths.install_if_asked(deaths.WORKER_POINTS)
    forkserver()


if __name__ == "__main__":
    main()
