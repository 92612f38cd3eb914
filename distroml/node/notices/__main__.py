"""``python -m distroml.node.notices``: copies a cloud's notices into a node's ``--notice-file``."""

from __future__ import annotations

import argparse
import logging
import time
from pathlib import Path
from typing import Final

from distroml.errors import ConfigError
from distroml.node.notices.metadata import CLOUDS, Copier, Service

POLL_S: Final = 1.0


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m distroml.node.notices",
        description="Copy a cloud's termination notices into a file, once a second.",
        allow_abbrev=False,
    )
    parser.add_argument("cloud", choices=CLOUDS)
    parser.add_argument(
        "--metadata", required=True, metavar="URL", help="URL of the cloud's metadata service"
    )
    parser.add_argument("--file", required=True, type=Path, help="the node's --notice-file")
    parser.add_argument("--vm-name", default="", help="the node's --notice-vm-name")
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
    try:
        copier = Copier(Service(CLOUDS[args.cloud], args.metadata), args.file, args.vm_name)
        while True:
            copier.poll_once()
            time.sleep(POLL_S)
    except ConfigError as error:
        parser.error(error.detail)
    except OSError as error:
        parser.exit(1, f"--file {args.file} cannot be written: {error.strerror}.\n")
    except KeyboardInterrupt:
        parser.exit(130)


if __name__ == "__main__":
    main()
