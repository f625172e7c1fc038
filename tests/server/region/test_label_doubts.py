"""Failure domains whose names look alike are named in a warning."""

import pytest

from nokv.proto.ids import StoreId
from nokv.proto.labels import Labels, label_doubts


@pytest.mark.parametrize(
    ("paths", "expected"),
    [
        ("a a b A", ["the zones a (node 1) and A (node 4)"]),
        ("eu-1 eu_1", ["the zones eu-1 (node 1) and eu_1 (node 2)"]),
        ("a/r1 a/R1 b/R1", ["the racks r1 (node 1) and R1 (node 2)"]),
        ("a/r1 b/R1 //10.0.1.11 //10.0.11.1", []),
    ],
)
def test_names_that_differ_only_in_case_or_punctuation_are_doubted(paths: str, expected: list[str]) -> None:
    labels = {StoreId(at): Labels(*path.split("/")) for at, path in enumerate(paths.split(), 1)}
    assert [text.partition(" count as")[0] for text in label_doubts(labels)] == expected
