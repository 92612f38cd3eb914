"""Who gets what at each route, and that one project learns nothing of another."""
