"""Continuing from the state of another start, which may have had other code, arguments, variables, data or libraries.

The state supplies what training has changed, and the new start supplies the rest. ``inputs`` reads what a start was given,
``version`` stores that in snapshots, and ``review`` compares it, with the pure rules of ``state.edits.starts``. If those
cannot tell the user's changes from values that differ in every start, the script ends at its loop and starts once more.
``trial`` keeps the values of that first try. ``hyperparameters`` sets the confirmed rates, and ``wording`` has the messages.
"""
