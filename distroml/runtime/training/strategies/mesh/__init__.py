"""Strategies in which several ranks compute one copy of the model together; ``base`` joins their parts.

``teams`` and ``split_model`` say who computes and holds what, along the ``pipeline`` and ``tensor`` axes.
``local_stages`` gathers weights and ``sums`` adds up gradients. A step is ``passes``, then ``update``.
"""
