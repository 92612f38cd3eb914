"""The programs that a self-test's jobs run. They print measurements, which the client evaluates.

They are uploaded as the package ``selftest``, and the client never imports them.
"""
