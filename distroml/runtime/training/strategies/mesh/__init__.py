"""Strategies in which several ranks compute one copy of the model together. Start with ``base``.

``teams`` and ``split_model`` assign the work and the weights along the ``pipeline`` and ``tensor`` axes.
``local_stages`` gathers weights, and ``sums`` sums gradients. A step runs ``passes`` and then ``update``.
"""
