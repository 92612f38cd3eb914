"""Parameters and optimizer state in pieces: how they are cut, held and updated, and how gradients and weights reach them.

Each holder of a piece gets its summed gradients and repeats the same update with the user's own optimizer. Nothing here knows
an adapter; ``base`` puts it together for them.
"""
