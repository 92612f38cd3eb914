"""Two nodes' scripts share the checkpoints in their working directories through the workers' servers."""

import contextlib
import os
import socket

import pytest

from distroml.runtime.script.inside.injected.workdir.distributed.joint_checkpoints import (
    JointCheckpoints,
)
from distroml.runtime.script.inside.injected.workdir.other_nodes import HANDOVER, connected
from distroml.runtime.script.worker.processes.file_server import FileServer, list_nodes
from distroml.runtime.workspace.workdir.layout import RunDirectory


class Node:
    def __init__(self, root):
        self.run, program = RunDirectory(root), root / "programs/1"
        for one in (self.run.files, program):
            one.mkdir(parents=True)
        self.server = FileServer(socket.create_server(("127.0.0.1", 0)), self.run)
        self.address = f"{self.server.key}@127.0.0.1:{self.server.port}"
        self.joint = JointCheckpoints(str(program), lambda: str(self.run.files))

    def write(self, path, data, modified_ns=None):
        (file := self.run.files / path).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(data)
        if modified_ns:
            os.utime(file, ns=(modified_ns, modified_ns))
        return str(file)

    def read(self, path):
        with self.joint.remote_stream(self.run.files / path) as remote:
            return remote.read() if remote else (self.run.files / path).read_bytes()


@pytest.fixture
def nodes(tmp_path):
    made = [Node(tmp_path / name) for name in "ab"]
    for number, node in enumerate(made):
        list_nodes(node.run, [one.address for one in made], number)
    yield made
    for node in made:
        node.server.close()


def test_uploads_arrive_whole_and_any_range_can_be_read(nodes):
    first, second = nodes
    data = os.urandom(3 * 2**20 + 1)
    second.joint.upload(
        [second.write("out/__1_0.distcp", data), second.write("out/__2_0.distcp", b"")]
    )
    assert [first.read(f"out/__{rank}_0.distcp") for rank in (1, 2)] == [data, b""]
    (first.run.files / "out").rename(first.run.files / "best")
    with second.joint.remote_stream(second.run.files / "best/__1_0.distcp") as remote:
        remote.seek(-5, os.SEEK_END)
        assert remote.read() == data[-5:]


@pytest.mark.parametrize(
    ("is_own", "is_joint", "expected"),
    [(False, False, b"first"), (True, False, b"second"), (True, True, b"first")],
    ids=["restored", "saved by each node alone", "saved together since"],
)
def test_a_node_reads_its_own_copy_only_of_what_it_has_saved_alone(
    nodes, is_own, is_joint, expected
):
    first, second = nodes
    first.write("latest/.metadata", b"first")
    second.write("latest/.metadata", b"second", None if is_own else 10**9)
    second.joint.upload([second.write("latest/__1_0.distcp", b"shard")] * is_joint)
    assert second.read("latest/.metadata") == expected


def test_what_rank_0_has_dropped_is_deleted_after_the_second_save(nodes, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "0")
    first, second = nodes
    first.write("out/2/model/.metadata", b"")
    for step in "12":
        second.write(f"out/{step}/model/__1_0.distcp", b"")
        second.joint.remember(f"out/{step}/model")
    for left in (["1", "2"], ["2"]):
        second.joint.delete_dropped()
        assert sorted(os.listdir(second.run.files / "out")) == left


def test_only_the_working_directory_is_served_and_only_with_the_key(nodes):
    first, _ = nodes
    first.write("shard", b"data")
    with connected(first.address) as connection, pytest.raises(FileNotFoundError, match="outside"):
        connection.open("../keeping/nodes.json")
    with connected(f"0{first.address}") as connection, pytest.raises(ConnectionError):
        connection.open("shard")


def test_no_upload_arrives_after_its_generation(nodes):
    first, second = nodes
    with connected(first.address) as connection:
        connection.first_missing("out")
        first.server.close()
        with contextlib.suppress(OSError):
            connection.upload(second.write("late", b"data"), "late")
    assert not os.listdir(first.run.files)


def test_files_are_handed_over_beside_the_working_directory(nodes):
    first, second = nodes
    path, copy = f"{HANDOVER}/recordings/3", second.run.files / "copy"
    with connected(first.address) as connection:
        connection.upload(second.write("recording", b"data"), path)
        assert connection.files_in(f"{HANDOVER}/recordings") == [path]
        connection.download(path, str(copy), str(second.run.transfers))
        with pytest.raises(FileNotFoundError, match="outside"):
            connection.open(f"{HANDOVER}/../nodes.json")
    assert (first.run.handover / "recordings/3").read_bytes() == copy.read_bytes() == b"data"
    assert not os.listdir(first.run.files)
