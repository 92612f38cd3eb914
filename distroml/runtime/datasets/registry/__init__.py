"""Completes dataset registrations, stores their indexes, and pins the files of datasets that jobs open by path."""
