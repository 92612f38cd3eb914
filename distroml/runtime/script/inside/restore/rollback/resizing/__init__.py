"""Going on from a snapshot with another number of ranks.

``descriptions`` adds to each snapshot what that needs, and compares the old ranks. ``move`` brings a new rank its part,
which ``shards`` plans and ``transfer`` fetches. ``resizer`` is what a training calls, and also checks the data. ``growth``
ends the ranks at a step boundary when a host joins.
"""
