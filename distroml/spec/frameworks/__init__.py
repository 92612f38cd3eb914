"""What a job may ask for that comes from other frameworks: their options, exports and launchers."""
