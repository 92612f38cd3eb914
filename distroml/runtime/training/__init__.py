"""The training code that runs inside a worker.

``loop`` runs each ``step`` of an ``adapter`` on ``batches``, using one of the ``strategies``. ``gradients`` are
exchanged through ``communication``. ``checkpointing`` and ``recovery`` preserve the ``state`` across failures. The
process itself and its rank assignment are handled by ``distroml.runtime.worker``.

See README.md for the design.
"""
