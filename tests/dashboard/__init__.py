"""The dashboard, as Chromium shows it. ``SCREENSHOTS=FOLDER`` says where its pictures go.

Chromium drops its requests when the host gains or loses an address. So these tests stay among the quick ones, long before
those that make network interfaces (``LONG`` in ``tests/conftest.py``).
"""
