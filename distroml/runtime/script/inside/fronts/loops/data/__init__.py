"""The position in whatever a marked loop iterates: recording it, and reaching it again in a restarted script.

Wrappers such as ``enumerate`` or a generator have state that cannot be copied, so a restart pulls them forward. The
loaders inside them are not read for that, as far as the wrappers allow it.
"""
