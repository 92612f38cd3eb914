"""A job's transform, whose import makes the optimizers' libraries usable in these tests."""

import optimi.utils
from transformers.utils import is_torchao_available

# Workers are forked from a process in which Transformers has already missed torchao.
is_torchao_available.cache_clear()
# optimi 0.3 chooses Triton's kernels wherever Triton is installed, even for parameters on the CPU.
optimi.utils.HAS_TRITON = False


def unchanged(sample):
    return sample
