"""Code that runs inside the processes under test, and installs failpoints and mutants before DistroML is imported."""
