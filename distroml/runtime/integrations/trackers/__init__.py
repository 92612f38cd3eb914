"""Export of job metrics to experiment trackers. The leader does this; workers are not involved.

Each batch is recorded in the Raft log before it is sent, and confirmed there afterwards. Its contents depend only on
the log and the history, so a retry by any node sends identical data, which each tracker deduplicates in its own way.

``service`` schedules each ``follower``, which reads ``rows`` and passes them to a ``sink``: ``mlflow``, ``wandb`` or
``tensorboard``. ``permissions`` decides where sinks may write. The trackers' own client libraries are not used.
"""
