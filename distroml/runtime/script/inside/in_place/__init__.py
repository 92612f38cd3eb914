"""Startup code for recovery in place: loading it, and protecting files from a newcomer's setup."""
