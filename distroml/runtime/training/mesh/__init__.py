"""Training where several ranks compute one copy of the model together: pipeline stages, tensor slices, and both with shards.

``strategy`` joins the parts. ``teams``, ``stages``, ``schedules`` and ``weights`` say who computes and holds what; ``passes`` and
``serving`` run the model in training and in evaluation; ``messages`` and ``transfers`` move tensors between ranks.
"""
