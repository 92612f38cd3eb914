"""``python -m bench health``: what the checks for failures that do not crash cost, and what they find."""
