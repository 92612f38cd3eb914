"""Installs a project's own package in a small environment over that of its dependencies.

A change of the code then costs one build of that package, and not another installation of torch.
"""

from __future__ import annotations

from pathlib import Path

from distroml.runtime.workspace.environments import layering
from distroml.runtime.workspace.environments.building import Builder
from distroml.runtime.workspace.environments.installing import Installer
from distroml.runtime.workspace.environments.recipe import Recipe


def obtain(recipe: Recipe, below: Path, builder: Builder, *, is_layered: bool) -> Path:
    """Return the folder of an environment that adds the project's own package on top of the environment ``below``.

    Args:
        is_layered: whether ``below`` reuses the node's packages. If so, a failed build returns ``below``.

    Raises:
        UnmetRequirement: the package cannot be built, and ``is_layered`` is false.
    """
    whole = recipe.with_project()
    folder = builder.folder_for(below, whole.digests(), section="projects")

    def make(installer: Installer) -> None:
        installer.create_venv(layering.python_of(below))
        layering.lay_over(folder, below)
        whole.copy_to(installer.sources)
        submitted = _modules_in(installer.sources)
        installer.install(layering.python_of(folder), "--no-deps", "-e", f"./{recipe.file.parent}")
        if _modules_in(installer.sources) == submitted:
            _prefer_working_directory(
                layering.site_of(folder), installer.sources, recipe.file.parent
            )
        layering.add_commands(folder, below / "bin")

    what = f"the package {recipe.own_package}"
    if is_layered:
        return folder if builder.try_to_build(folder, what, make) else below
    builder.build(folder, what, make)
    return folder


def _modules_in(sources: Path) -> set[Path]:
    """List the ``.py`` and ``.so`` files of a source tree, to detect whether a build generated any."""
    return {path for path in sources.rglob("*") if path.suffix in (".py", ".so")}


def _prefer_working_directory(site: Path, sources: Path, project: Path) -> None:
    """Make Python import the package from the working directory, falling back to the cached copy in ``sources``.

    Projects often write their results relative to ``__file__``, and the copy is neither backed up nor private to one
    job.
    """
    copy = sources.resolve()
    lines = (line for file in site.glob("*.pth") for line in file.read_text("utf-8").splitlines())
    paths = (Path(line).resolve() for line in lines if line.startswith("/"))
    roots = [str(path.relative_to(copy)) for path in paths if path.is_relative_to(copy)]
    # For a flat layout setuptools installs an import hook instead of a path.
    line = f"import sys; sys.path.extend({roots or [str(project)]!a})\n"
    (site / "zz-code.pth").write_text(line)
    # These files are read by the order of their names: the dependencies, the job's code, and last the copy.
    for file in list(site.glob("*.pth")):
        if not file.name.startswith("zz-"):
            file.rename(file.with_name(f"zz-copy-{file.name}"))
