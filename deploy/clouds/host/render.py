"""Part of setup.sh: makes a machine's files of setup.json, its address and its DISTROML_* variables."""

import json
import os
import sys
from pathlib import Path

PREFIX = "DISTROML_"


def unit(variables, wants=""):
    lines = (f"Environment={json.dumps(f'{name}={value}')}\n" for name, value in variables.items())
    return (f"[Unit]\nWants={wants}\n\n" if wants else "") + f"[Service]\n{''.join(lines)}"


def files_of(setup, address, environ):
    own = {k.removeprefix(PREFIX).lower(): v for k, v in environ.items() if k.startswith(PREFIX)}
    settings = setup["settings"] | own
    files = {name: setup[name] for name in ("extras", "torch_build")}
    files["files"] = "".join(f"{key}\n" for key in setup["files"])
    files["cloud.conf"] = unit(setup["environment"])
    if "join" in settings:
        settings |= {"advertise": f"{address}:7101", "notice_vm_name": settings["name"]}
        files["cloud.conf"] = unit(setup["environment"], wants="distroml-notices.service")
        files["notices.conf"] = unit(
            {"CLOUD": setup["cloud"], "METADATA": setup["metadata"], "VM": settings["name"]}
        )
    lines = (f"{key} = {json.dumps(one, ensure_ascii=False)}\n" for key, one in settings.items())
    return files | {"node.toml": "".join(lines)}


if __name__ == "__main__":
    described = json.loads(Path("setup.json").read_bytes())
    for name, text in files_of(described, sys.argv[1], os.environ).items():
        Path(name).write_text(text, "utf-8")
