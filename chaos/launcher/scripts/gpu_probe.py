"""A mock of DistroML's probe for the GPUs of ``nvidia_smi``. The hosts get it as their ``sitecustomize``."""

from __future__ import annotations

import os
import sys

if "distroml.runtime.worker.gpu_probe" in sys.orig_argv:
    is_lost = os.system("nvidia-smi > /dev/null") != 0
    print("probe:failed the device is gone" if is_lost else "probe:passed", flush=True)
    os._exit(0)
