"""A worker's part in keeping its script alive when another rank fails. The script's part is in ``elastic`` and ``in_place``."""
