"""Carries the caches of ``torch.compile`` to the hosts that take over ranks. ``injected.compiled`` is the script's side.

A worker sends the files that its rank uses to the next node, so a node's cost does not grow with the job. A script
takes only files with the right SHA-256 and its own fingerprint, which covers torch, Python, the compiler, the C
libraries and the CPU. Torch's own keys do not suffice, because it builds with ``-march=native``.

FX and AOTAutograd graphs, autotuning results, C++ kernels, the precompiled header and Triton's kernels are carried. So
are Dynamo's traces, which torch stores only with ``TORCH_CACHING_PRECOMPILE``. The profile of dynamic shapes is not, since
it would change which kernels run. Triton has compiled under this code, but no GPU has run its kernels.
"""
