"""Writes the script of a recipe. Pure.

Each change to a file goes through ``do``, which makes it a point of death. A script that is given files of different
saves fails, or reports another result than an undisturbed run.
"""

from __future__ import annotations

from textwrap import dedent, indent
from typing import Final

from tests.runtime.workspace.workdir.generated.recipes import Recipe

_HELPERS: Final = """
def read(path):
    with open(path, "rb") as file:
        return file.read()

def write(path, data, mode="wb"):
    with do(open, path, mode, 0) as file:
        for half in filter(None, (data[: len(data) // 2], data[len(data) // 2 :])):
            compute(WRITE_S)
            do(file.write, half)

def write_and_rename(path, data):
    write(path + "~", data)
    do(os.replace, path + "~", path)

def make(directory):
    if not os.path.isdir(directory):
        do(os.mkdir, directory)

def remove(path):
    if os.path.isdir(path) and not os.path.islink(path):
        for name in sorted(os.listdir(path)):
            remove(f"{path}/{name}")
        do(os.rmdir, path)
    elif os.path.lexists(path):
        do(os.remove, path)
"""
_MAPPING: Final = """
def mapped(path, size):
    if not os.path.exists(path):
        write(path, bytes(size))
    with open(path, "r+b") as file:
        return mmap.mmap(file.fileno(), size)
"""
_ENCODINGS: Final = {
    "json": ("json.dumps({'n': n, 'pad': 'x' * PADDING, 'v': value}).encode()", "json.loads(data)"),
    "pickle": ("pickle.dumps({'n': n, 'pad': 'x' * PADDING, 'v': value}, 4)", "pickle.loads(data)"),
    # Like numpy.fromfile, these two read whatever is there.
    "raw": (
        "n.to_bytes(4, 'little') + bytes(PADDING) + value.to_bytes(4, 'little')",
        "{'n': int.from_bytes(data[:4], 'little'), 'v': int.from_bytes(data[4 + PADDING :], 'little')}",
    ),
    "text": (r"b'%04d %011d\n' % (n, value)", "dict(zip('nv', map(int, data.split())))"),
}
_SAVERS: Final = {
    "": ("", "save(n, values)", ""),
    "thread": (
        "saving = None",
        "saving and saving.join()\nsaving = threading.Thread(target=save, args=(n, values))\nsaving.start()",
        "saving and saving.join()",
    ),
    "pool": (
        "from concurrent.futures import ThreadPoolExecutor\npool, saving = ThreadPoolExecutor(1), None",
        "saving and saving.result()\nsaving = pool.submit(save, n, values)",
        "saving and saving.result()",
    ),
    "queue": (
        "def serve():\n    while True:\n        save(*waiting.get())\n        waiting.task_done()\n"
        "waiting = queue.Queue()\nthreading.Thread(target=serve, daemon=True).start()",
        "waiting.join()\nwaiting.put((n, values))",
        "waiting.join()",
    ),
}
"""What comes before the loop, at a save, and after the loop."""
_IN_DIRECTORIES: Final = ("directories", "staged", "swapped", "slots")


def source_of(recipe: Recipe) -> str:
    sections = (_head, _places, _saving, _finding, _start, _loop)
    return "\n\n".join(section(recipe) for section in sections) + "\n"


def is_only_appended_to(recipe: Recipe, path: str) -> bool:
    names, name = recipe.names, path.rpartition("/")[2]
    stems = [names["log"], *([names["pointer"]] if recipe.finder == "journal" else [])]
    return name.startswith((*stems, *(_parts(recipe) if recipe.layout == "appended" else ())))


def is_written_in_each_step(recipe: Recipe, path: str) -> bool:
    return path.rpartition("/")[2].startswith((recipe.names["log"], recipe.names["map"]))


def _parts(recipe: Recipe) -> list[str]:
    return [recipe.names[one] for one in ("first", "second", "third")[: recipe.parts]]


def _lines(*texts: object) -> str:
    """Join the dedented texts into lines, omitting false values."""
    return "\n".join(dedent(str(text)).strip("\n").rstrip() for text in texts if text)


def _block(head: str, *texts: object) -> str:
    return f"{head}\n{indent(_lines(*texts), '    ')}"


def _head(recipe: Recipe) -> str:
    names, (encode, decode) = recipe.names, _ENCODINGS[recipe.encoding]
    out = f"{names['out']}/" if recipe.has_subdirectory else ""
    return _lines(
        "import mmap, os, queue, threading, zlib",
        recipe.encoding in ("json", "pickle") and f"import {recipe.encoding}",
        "from probe import LOCAL_RANK, RANK, WORLD_SIZE, barrier, compute, do, point, report, saved, step",
        f"OUT, STEM, SUFFIX, PARTS = {out!r}, {names['save']!r}, {names['suffix']!r}, {_parts(recipe)}",
        f"POINTER, MARKER = OUT + {names['pointer']!r}, {names['ok']!r}",
        f"EVERY, STEPS, PADDING, WRITE_S = {recipe.every}, {recipe.every * recipe.saves}, {recipe.padding_bytes}, {recipe.write_s}",
        "ME, OWNERS = RANK, range(WORLD_SIZE)" if recipe.is_sharded else "ME, OWNERS = 0, [0]",
        _HELPERS,
        (recipe.has_map or recipe.layout == "mapped") and _MAPPING,
        f"def encode(n, value):\n    return {encode}",
        f"def decode(data):\n    return {decode}",
    )


def _places(recipe: Recipe) -> str:
    """A key tells one save from the others."""
    key = {
        "files": "f'-{n}'",
        "directories": "f'{STEM}-{n}'",
        "staged": "f'{STEM}-{n}'",
        "swapped": "STEM",
        "slots": "STEM + 'xy'[n // EVERY % 2]",
    }.get(recipe.layout, "''")
    is_directory = recipe.layout in _IN_DIRECTORIES
    name = "{part}{owner}" if recipe.is_sharded else "{part}"
    path = f"{{OUT}}{{key}}/{name}{{SUFFIX}}" if is_directory else f"{{OUT}}{name}{{key}}{{SUFFIX}}"
    first = "OUT + key" if is_directory else "place(key, PARTS[0], owner)"
    prefix = "STEM" if is_directory else f"f'{name}'"
    return _lines(
        f"def key_of(n):\n    return {key}",
        f"def place(key, part, owner):\n    return f'{path}'",
        f"def first(key, owner=0):\n    return {first}",
        recipe.finder == "marker"
        and f"def marker(key):\n    return OUT + {'key + os.sep + MARKER' if is_directory else 'MARKER + key'}",
        recipe.layout in ("files", "directories", "staged")
        and f"""
        def numbers(owner=0, part=PARTS[0]):
            names = (name.removesuffix(SUFFIX).partition("-") for name in os.listdir(OUT or "."))
            return sorted(int(n) for stem, _, n in names if stem == {prefix} and n.isdigit())
        """,
    )


def _saving(recipe: Recipe) -> str:
    layout, meet = recipe.layout, recipe.is_sharded and "barrier('save')"
    is_staged = layout in ("staged", "swapped")
    key = "key + '~'" if is_staged else "key"
    put = {
        "appended": "write(place(key, part, ME), encode(n, value), 'ab')",
        "mapped": "do(maps[part].__setitem__, slice(None), encode(n, value))\nmaps[part].flush()",
    }.get(
        layout,
        f"{'write_and_rename' if recipe.renames else 'write'}(place({key}, part, ME), encode(n, value))",
    )
    return _block(
        "def save(n, values):",
        "key = key_of(n)",
        recipe.rotation == "before" and _rotation(recipe, recipe.keeps - 1),
        layout in _IN_DIRECTORIES and _lines(f"if LOCAL_RANK == 0:\n    make(OUT + {key})", meet),
        _block(
            "for part, value in zip(PARTS, values):",
            recipe.lull_s and f"if part in PARTS[1:2]:\n    compute({recipe.lull_s})",
            put,
        ),
        meet,
        is_staged
        and _lines(
            "if LOCAL_RANK == 0:\n    remove(OUT + key)\n    do(os.rename, OUT + key + '~', OUT + key)",
            meet,
        ),
        _pointing(recipe),
        meet,
        recipe.rotation == "after" and _lines(_rotation(recipe, recipe.keeps), meet),
        recipe.declares == "first" and "if RANK == 0:\n    saved()",
        recipe.declares == "all" and "saved()",
    )


def _rotation(recipe: Recipe, keeps: int) -> str:
    if recipe.layout != "files":
        return f"for old in numbers()[::-1][{keeps}:] if LOCAL_RANK == 0 else ():\n    remove(first(key_of(old)))"
    return _block(
        f"for old in numbers(ME)[::-1][{keeps}:]:",
        recipe.finder == "marker" and "if RANK == 0:\n    remove(marker(key_of(old)))",
        "for part in PARTS:\n    remove(place(key_of(old), part, ME))",
    )


def _pointing(recipe: Recipe) -> str:
    if recipe.finder in ("symlink", "hardlink"):
        call = "os.symlink, os.path.basename(target)"
        call = call if recipe.finder == "symlink" else "os.link, target"
        link = (
            f"remove(link + '~')\ndo({call}, link + '~')\ndo(os.replace, link + '~', link)"
            if recipe.renames_pointer
            else f"remove(link)\ndo({call}, link)"
        )
        if recipe.layout == "files":
            paths = "target, link = place(key, part, ME), place('-last', part, ME)"
            return _block("for part in PARTS:", paths, link)
        return _block("if RANK == 0:", "target, link = OUT + key, POINTER", link)
    line = {
        "counter": f"{'write_and_rename' if recipe.renames_pointer else 'write'}(POINTER, b'%d' % n)",
        "journal": r"write(POINTER, b'%d\n' % n, 'ab')",
        "marker": "write(marker(key), b'')",
    }.get(recipe.finder)
    return _block("if RANK == 0:", line) if line else ""


def _finding(recipe: Recipe) -> str:
    """Candidates are keys, each with its step unless that is read from the save."""
    if recipe.layout == "appended":
        return _lines("""
        def resume():
            paths = [place("", part, owner) for owner in OWNERS for part in PARTS]
            size = min(os.path.getsize(path) if os.path.exists(path) else 0 for path in paths) // 17 * 17
            own = [place("", part, ME) for part in PARTS]
            found = [decode(read(path)[size - 17 : size]) for path in own if size]
            barrier()
            for path in filter(os.path.exists, own if RANK in OWNERS else ()):
                do(os.truncate, path, size)
            return (found[0]["n"], [one["v"] for one in found]) if size else None
        """)
    last = "'-last'" if recipe.layout == "files" else "os.path.basename(POINTER)"
    linked = f"[({last}, None)] if os.path.exists(first({last})) else []"
    candidates = {
        "exists": "[(key_of(0), None)] if os.path.exists(first(key_of(0))) else []",
        "counter": "[(key_of(int(read(POINTER))), int(read(POINTER)))] if os.path.exists(POINTER) else []",
        "journal": r"[(key_of(int(n)), int(n)) for n in read(POINTER).split(b'\n')[-2:-1]] if os.path.exists(POINTER) else []",
        "highest": "[(key_of(n), n) for n in numbers()[::-1]]",
        "newest": "[(key_of(n), None) for n in sorted(numbers(), key=lambda n: os.path.getmtime(first(key_of(n))))[::-1]]",
        "marker": "[(key_of(n), n) for n in numbers()[::-1] if os.path.exists(marker(key_of(n)))]",
        "symlink": linked,
        "hardlink": linked,
    }[recipe.finder]
    load = _lines(
        "found = [[decode(read(place(key, part, owner))) for part in PARTS] for owner in OWNERS]",
        "return found[0][0]['n'] if n is None else n, [one['v'] for one in found[ME]]",
    )
    if recipe.forgives:
        load = _lines(_block("try:", load), "except Exception:\n    continue")
    return _block("def resume():", _block(f"for key, n in {candidates}:", load))


def _start(recipe: Recipe) -> str:
    names = recipe.names
    prepare = {
        "exists": "if not os.path.exists(TABLE):\n    write(TABLE, rows)",
        "renamed": "if not os.path.exists(TABLE):\n    write_and_rename(TABLE, rows)",
        "marker": "if not os.path.exists(TABLE + MARKER):\n    write(TABLE, rows)\n    write(TABLE + MARKER, b'')",
    }
    return _lines(
        recipe.has_subdirectory and "if LOCAL_RANK == 0:\n    make(OUT[:-1])\nbarrier()",
        "data = b''",
        recipe.table
        and _lines(
            f"TABLE = f'{names['table']}{{RANK}}'",
            r"rows = b''.join(b'%d,%d\n' % (row, row * row) for row in range(60))",
            prepare[recipe.table],
            "data = read(TABLE)",
        ),
        "start, values = resume() or (0, [ME + at for at in range(len(PARTS))])",
        "report('began', start)",
        "barrier()",
        recipe.layout == "mapped"
        and "maps = {part: mapped(place('', part, ME), 17) for part in PARTS if RANK in OWNERS}",
        recipe.has_map and f"results = mapped(f'{{OUT}}{names['map']}{{RANK}}', 4 * STEPS)",
        recipe.log and f"LOG = f'{{OUT}}{names['log']}{{RANK}}'",
        recipe.log
        and recipe.counts_on_log
        and "if os.path.exists(LOG) and os.path.getsize(LOG) > 17 * start:\n    do(os.truncate, LOG, 17 * start)",
        recipe.log == "open" and "log = do(open, LOG, 'ab', 0)",
    )


def _loop(recipe: Recipe) -> str:
    before, save, after = _SAVERS[recipe.saver]
    row = r"b'%04d,%011d\n' % (n, values[0])"
    outputs = ["values"]
    outputs += ["zlib.crc32(results)"] * recipe.has_map
    outputs += ["zlib.crc32(read(LOG))"] * bool(recipe.log and recipe.counts_on_log)
    return _lines(
        before,
        _block(
            "for n in range(start + 1, STEPS + 1):",
            f"compute({recipe.step_s})\npoint('step')\nbarrier()",
            "values = [zlib.crc32(repr((n, at, values)).encode() + data) for at in range(len(PARTS))]",
            recipe.has_steps and "step()",
            recipe.has_map
            and "do(results.__setitem__, slice(4 * n - 4, 4 * n), values[0].to_bytes(4, 'little'))",
            recipe.log == "open" and f"do(log.write, {row})",
            recipe.log == "reopened"
            and f"with do(open, LOG, 'ab', 0) as log:\n    do(log.write, {row})",
            _block(
                "if n % EVERY == 0:",
                (recipe.log or recipe.has_map) and "barrier()",
                _block("if RANK in OWNERS:", save),
            ),
        ),
        after,
        "barrier()",
        f"report('result', [{', '.join(outputs)}])",
    )
