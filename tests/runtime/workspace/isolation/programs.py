"""The code of isolated jobs. It is shipped, since their users need not be able to read the tests."""

LOOKS = """
    import json, os, re, sys
    from pathlib import Path

    def is_readable(path):
        try:
            return bool(Path(path).read_bytes())
        except OSError:
            return False

    def planted_in_memory():
        found = set()
        with open("/proc/self/mem", "rb", 0) as memory:
            for line in Path("/proc/self/maps").read_text().splitlines():
                span, modes = line.split()[:2]
                begin, end = (int(one, 16) for one in span.split("-"))
                if modes.startswith("rw"):
                    data = os.pread(memory.fileno(), end - begin, begin)
                    found.update(re.findall(rb"planted-([a-z]+)-value", data))
        return sorted(one.decode() for one in found)

    print("saw", json.dumps({
        "ids": [*os.getresuid(), *os.getresgid(), *os.getgroups()],
        "readable": list(filter(is_readable, json.loads(os.environ["PATHS"]))),
        "planted": planted_in_memory(),
        "status": re.findall(r"(?:CapPrm|NoNewPrivs):\\s(\\w+)", Path("/proc/self/status").read_text()),
        "open": [(os.path.realpath(one), one.stat().st_uid) for one in Path("/proc/self/fd").iterdir() if one.is_file()],
        "traceparent": os.environ["TRACEPARENT"],
        "oom": int(Path("/proc/self/oom_score_adj").read_text()),
    }))
    if __name__ != "__main__":
        from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter as Adapter
"""
LEAVES_FILES = """
    import distroml, os, time
    from pathlib import Path
    for folder in (Path.cwd(), Path.home(), "/tmp", "/var/tmp", "/dev/shm"):
        path = Path(folder, os.environ["DISTROML_JOB_ID"])
        path.write_text("of speech")
        path.chmod(0o666)
        distroml.saved()  # or the directory would stay, with the only copy of the file
        print("left", path)
    time.sleep(170)
"""
TRAINS = """
    import os, time
    from pathlib import Path
    from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter

    class Adapter(BuiltinAdapter):
        def train_step(self, state, batch, dist):
            if "SLOW" in os.environ and not Path("/tmp/hurry").exists():
                time.sleep(0.3)
            return super().train_step(state, batch, dist)
"""
RESUMES = """
    import json, os, time
    from pathlib import Path
    import extra
    rank = int(os.environ["RANK"])
    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        Path(f"rank-{rank}.json").write_text(json.dumps({"rank": rank}))
        time.sleep(170)
    print("resumed", os.getpid(), Path(f"rank-{1 - rank}.json").exists(), os.stat(extra.__file__).st_uid)
"""
ELASTIC = """
    import os, torch, distroml
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    run = distroml.elastic(model, optimizer)
    for step in run.steps(6):
        if (step, run.rank, run.generation) == (3, 1, 1):
            os.kill(os.getpid(), 9)
        model(torch.ones(2)).sum().backward()
        optimizer.step()
    print("weights", model.weight.tolist(), os.getuid())
"""
GROWS = "held = [b'x' * 2**20 for _ in range(600)]"
