"""Verdicts on ranks that have ended: by an exception, an exit, a kill or a crash. ``choosing`` picks among them."""
