"""A script that imports a part of DistroML, waits until the file that it is given exists, and only then imports more."""

import sys
import time
from pathlib import Path

import distroml

installed = Path(sys.argv[1])
installed.with_name("waiting").touch()
while not installed.exists():
    time.sleep(0.01)
print(distroml.DatasetRegistry)
