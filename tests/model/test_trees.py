"""A tree that is taken can be unpacked, and writes nothing outside of its directory."""

from __future__ import annotations

import pytest

from distroml.errors import InvalidTree
from distroml.model import trees
from distroml.model.trees import Entry, Tree

BLOB = trees.name_of(b"x")


def file(path: str, size_bytes: int = 1) -> Entry:
    return Entry(path=path, blob=BLOB, size_bytes=size_bytes)


def test_a_tree_is_the_same_in_whatever_order_it_was_found() -> None:
    entries = [file("a b/ü\n.py"), file("..x"), Entry(path="empty"), Entry(path="l", link="/data")]
    assert trees.decode(trees.encode(trees.tree_of(entries))) == trees.tree_of(reversed(entries))


@pytest.mark.parametrize(
    ("entries", "told"),
    [
        *(([file(path)], "plain relative") for path in ("", "/a", "../a", "a//b", "./a", "a\0")),
        ([file("ü" * 128)], "shorten it"),
        ([file("caf\udce9")], "not UTF-8"),
        ([file("a"), file("a")], "twice"),
        ([file("b"), file("a")], "out of order"),
        ([Entry(path="a", link=".."), file("a.txt"), file("a/b/c")], "below 'a'"),
        ([Entry(path="a", blob="../b")], "BLAKE3"),
        ([Entry(path="a", blob=BLOB, link="b")], "both"),
        ([file("a", -1)], "size"),
        ([file("a", 1), file("b", 2)], "size"),
        ([Entry(path="a", modified_ns=2**63)], "time"),
    ],
)
def test_what_cannot_be_unpacked_is_refused(entries: list[Entry], told: str) -> None:
    with pytest.raises(InvalidTree, match=told):
        trees.check(Tree(entries=tuple(entries)))


@pytest.mark.parametrize("data", [b"[", b'{"files": []}', b'{"format": 2}'])
def test_other_documents_are_not_empty_trees(data: bytes) -> None:
    with pytest.raises(InvalidTree):
        trees.decode(data)


def test_code_is_limited_and_has_no_links_to_the_outside() -> None:
    trees.check_code(
        trees.tree_of([Entry(path="a/l", link="../b"), file("b", trees.MAX_CODE_BYTES)])
    )
    for target in ("/data", "../../b"):
        with pytest.raises(InvalidTree, match="'a/l' is a link out of the code"):
            trees.check_code(trees.tree_of([Entry(path="a/l", link=target)]))
    with pytest.raises(InvalidTree, match=r"\.distromlignore"):
        trees.check_code(trees.tree_of([file("b", trees.MAX_CODE_BYTES + 1)]))
