"""The places that a guarded process may really change: DistroML's own files, compilers' caches and devices. Pure."""

from __future__ import annotations

import os
import re
from collections import namedtuple

SHARED_MEMORY = "/dev/shm"
CACHE_VARIABLES = (
    *("TORCHINDUCTOR_CACHE_DIR", "TORCH_EXTENSIONS_DIR", "TRITON_CACHE_DIR"),
    *("CUDA_CACHE_PATH", "PYTHONPYCACHEPREFIX"),
)
HUB_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE")
TEMPORARY_VARIABLES = ("TMPDIR", "TEMP", "TMP")
TEMPORARY = ("/tmp/", "/var/tmp/", SHARED_MEMORY + "/")
_HARMLESS = re.compile(
    r"/dev/(null|zero|full|u?random|stdout|stderr|fd/\d+)$|/proc/(thread-)?self/(fd/\d+|(task/\d+/)?\w+)$"
)
_ACCELERATORS = re.compile(r"/dev/(nvidia|kfd|dxg|dri/|accel|neuron|davinci|infiniband/|gdrdrv)")
_CACHES = re.compile(
    r"/(__pycache__|torchinductor_[^/]*|\.triton|torch_extensions"
    r"|\.nv|\.cache/(torch/kernels|comgr)|\.(cache|config)/miopen)(/|$)"
)
_OF_MULTIPROCESSING = re.compile(r".*/pymp-[^/]+(/|$)|/dev/shm/(psm_|torch_|sem\.mp-)\w+$")


class Places(namedtuple("Places", "own caches hubs temporary was_rank")):
    """The rules for one script. All paths are absolute and without links, and those of folders end with a slash.

    Args:
        own: DistroML's folders.
        caches, hubs, temporary: the folders for compiled code, for Hugging Face's downloads, and for temporary files.
        was_rank: whether the process has run unguarded before, and so has shared memory and sockets from then.
    """

    def joined(self, other: Places) -> Places:
        """Return these places with those that a later moment, or another of the script's processes, has named."""
        own, caches, hubs, temporary = (tuple({*a, *b}) for a, b in zip(self[:-1], other[:-1]))
        return Places(own, caches, hubs, temporary, self.was_rank)

    def is_lasting(self, path: str) -> bool:
        """Return whether a path may be changed, whoever has made it."""
        return bool(
            (path + "/").startswith(self.own)
            or is_harmless_device(path)
            or self.is_cache(path)
            or (self.was_rank and _OF_MULTIPROCESSING.match(path))
        )

    def is_cache(self, path: str) -> bool:
        """Return whether a path is in a cache of compiled code, or is a lock in a cache of Hugging Face."""
        if _CACHES.search(path) or (path + "/").startswith(self.caches):
            return True
        return path.endswith(".lock") and ("/huggingface/" in path or path.startswith(self.hubs))

    def leads_to_cache(self, folder: str) -> bool:
        """Return whether a cache needs this folder, which a new host may lack."""
        is_above = any(cache.startswith(folder + "/") for cache in self.caches)
        return is_above or folder.endswith(("/.cache", "/.cache/torch"))

    def is_temporary(self, path: str) -> bool:
        """Return whether a path lies directly in a folder for temporary files."""
        return os.path.join(os.path.dirname(path), "") in self.temporary


def is_harmless_device(path: str) -> bool:
    """Return whether a path is a device that keeps nothing, an accelerator, or a setting of the process itself."""
    return bool(_HARMLESS.match(path) or _ACCELERATORS.match(path))
