"""The parts of the recorder: what a file event changes, how that is written and held, and what becomes of the call."""
