"""What the jobs of a self-test run. They are uploaded as the package ``selftest``, and the client never imports them.

They measure and print; the client judges.
"""
