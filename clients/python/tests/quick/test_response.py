"""Runs the cases that the response parsers of all languages share."""

import itertools
import json
from pathlib import Path

import pytest

from pawl._response import MalformedResponse, ResponseParser

CASES = json.loads((Path(__file__).parents[3] / "conformance/responses.json").read_bytes())


def parse(pieces):
    parser = ResponseParser()
    try:
        body = b"".join(parser.feed(piece.encode()) for piece in pieces)
    except MalformedResponse:
        return None

    return {
        "status": parser.status,
        "body": body.decode(),
        "complete": parser.is_complete,
        "reusable": parser.is_reusable,
    }


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_every_split_has_the_same_result(case):
    text = case["input"]
    assert parse(list(text)) == case["result"]

    for first, second in itertools.combinations_with_replacement(range(len(text) + 1), 2):
        assert parse([text[:first], text[first:second], text[second:]]) == case["result"]


def test_an_endless_head_is_malformed():
    assert parse(["HTTP/1.1 200 OK\r\n", "x" * 70_000]) is None
