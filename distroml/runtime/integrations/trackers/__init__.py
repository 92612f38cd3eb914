"""Feeding experiment trackers from the history of jobs. The leader does it; workers know nothing of it.

Each batch of records is in the log before it is sent, and its confirmation afterwards. What a batch becomes depends only on the log
and the history, so whoever repeats it sends the same again, and each tracker has a way to take that once.

``service`` gives turns to each ``follower``, which reads ``rows`` and hands them to a ``sink``: ``mlflow``, ``wandb`` or
``tensorboard``. ``permissions`` says where those may write. No tracker's own library is used.
"""
