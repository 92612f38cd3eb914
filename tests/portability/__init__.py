"""The client on Windows and a voter on macOS, as far as Linux can imitate them (`imitation`)."""
