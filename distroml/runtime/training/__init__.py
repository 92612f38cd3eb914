"""What a worker computes.

``loop`` takes each ``step`` of an ``adapter`` on ``batches``, in the way of one of the ``strategies``. ``gradients``
travel over ``communication``. The ``state`` survives failures by ``checkpointing`` and ``recovery``. The process
itself and its place among the ranks belong to ``worker``.
"""
