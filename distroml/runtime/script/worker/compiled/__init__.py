"""Carries the caches of ``torch.compile`` to the hosts that take over ranks. ``injected.compiled`` is the script's side.

A worker sends the files that its rank uses to the next node, so a node's cost does not grow with the job. A script
takes only files with the right SHA-256 and its own fingerprint, which covers torch, Python, the compiler, the C
libraries and the CPU. Torch's own keys do not suffice, because it builds with ``-march=native``.

FX and AOTAutograd graphs, autotuning results, C++ kernels and the precompiled header are carried. Dynamo's tracing is
not cached at all. Triton's own folder is not carried, since its files name each other by absolute paths. Neither is the
profile of dynamic shapes, which would change which kernels run. This code has not run with Triton.
"""
