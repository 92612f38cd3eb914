"""The dashboard, as Chromium shows it. ``SCREENSHOTS=FOLDER`` says where its pictures go."""
