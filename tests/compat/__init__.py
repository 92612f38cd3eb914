"""Guards what people wrote: what users rely on is recorded, and what is gone or narrower fails a test.

``surface`` reads today's from the code, ``recorded`` holds what was promised, ``comparison`` tells breaks apart from additions.

README.md says how to change something compatibly.
"""
