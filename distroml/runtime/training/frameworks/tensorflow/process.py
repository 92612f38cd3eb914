"""TensorFlow settings for bitwise determinism, applied before the job's code is imported."""

from __future__ import annotations

import os


def configure(threads: int) -> None:
    os.environ["KERAS_BACKEND"] = "tensorflow"  # which wins over a host's keras.json
    import tensorflow as tf

    # The summation order depends on the thread count, which defaults to the host's CPU count.
    tf.config.threading.set_intra_op_parallelism_threads(threads)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    tf.config.experimental.enable_op_determinism()
    # The job was given no GPU, and TensorFlow would take the memory of each one that it finds.
    tf.config.set_visible_devices([], "GPU")
