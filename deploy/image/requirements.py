"""Prints what DistroML needs with the given extras, so that the image can install that before the source."""

import sys
import tomllib
from pathlib import Path

BUNDLED = "pysyncobj"  # the wheel has it


def main(extras: str) -> None:
    project = tomllib.loads(Path("pyproject.toml").read_text())["project"]
    optional = project["optional-dependencies"]
    needed = {one for one in project["dependencies"] if not one.startswith(BUNDLED)}
    for extra in extras.replace(",", " ").split():
        if extra not in optional:
            sys.exit(f"EXTRAS: there is no extra '{extra}'. Choose from: {', '.join(optional)}.")
        needed.update(optional[extra])
    print(*sorted(needed), sep="\n")


if __name__ == "__main__":
    main(sys.argv[1])
