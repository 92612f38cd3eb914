"""How one node is set up: what the user wrote (``settings``, ``addresses``) and what follows from it (``checked``).

What the whole cluster must agree on belongs to ``consensus``, what one job asks for to ``spec``.
"""
