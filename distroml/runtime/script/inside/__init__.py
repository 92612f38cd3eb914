"""The code that runs in a script's own process.

``injected`` is loaded into every script. The recovery modes are ``memory``, ``in_place`` and ``elastic``, and ``shared``
has what they have in common. ``loops`` has the functions with which a script marks its own loop.
"""
