"""Training where several ranks compute one copy of the model together. ``strategies/mesh`` joins these parts:

- who computes and holds what: ``teams``, ``split_model``, ``pipeline.stage_guard``;
- the pipeline axis: ``stages``, ``schedules``, ``backward``, ``messages``, ``packing``;
- the tensor axis: ``tensor.layers``, ``tensor.plan``, ``sliced``;
- the shard and replica axes: ``local_stages`` gathers weights, ``sums`` adds up gradients;
- before the first step: ``dry_run``, on ``stand_ins``;
- a step: ``passes``, then ``update``, with ``calls`` and ``buffers``; an evaluation: ``evaluation``.
"""
