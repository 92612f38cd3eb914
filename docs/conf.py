"""Sphinx configuration of the manual; ``make docs`` builds it."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from distroml import __version__

project = "DistroML"
release = __version__

extensions = [
    "myst_parser",
    "docs._sphinx.links",
    "docs._sphinx.navigation",
    "docs._sphinx.references",
]
myst_heading_anchors = 6
smartquotes = False  # they would turn --flag into a dash
highlight_language = "text"
suppress_warnings = [
    "misc.highlighting_failure",  # examples abbreviate with an ellipsis
    "ref.python",  # JobSpec is public in two modules; either link is right
]
maximum_signature_line_length = 100
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"DistroML {release}"
html_copy_source = False
html_show_copyright = False
