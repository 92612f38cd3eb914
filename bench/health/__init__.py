"""``python -m bench health``: the overhead and detection ability of the checks for silent failures."""
