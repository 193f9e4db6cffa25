"""What the client adds to httptools: a limit, and the reuse of a connection."""

import pytest

from pawl._response import MalformedResponse, ResponseParser


def test_an_endless_head_is_refused():
    parser = ResponseParser()
    parser.feed(b"HTTP/1.1 200 OK\r\nname: ")
    with pytest.raises(MalformedResponse):
        for _ in range(100):
            parser.feed(b"x" * 1000)


def test_the_body_does_not_count_as_head():
    body = b"x" * 100_000
    assert ResponseParser().feed(b"HTTP/1.1 200 OK\r\n\r\n" + body) == body


def test_each_response_has_its_own_limit_and_end() -> None:
    parser = ResponseParser()
    parser.feed(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n" + b"x" * 100_000)
    assert parser.is_reusable

    parser.reset()
    parser.feed(b"HTTP/1.1 200 OK\r\nname: ")
    assert not parser.is_complete
    with pytest.raises(MalformedResponse):
        parser.feed(b"x" * 100_000)


def test_garbage_after_a_response_prevents_reuse() -> None:
    parser = ResponseParser()
    with pytest.raises(MalformedResponse):
        parser.feed(b"HTTP/1.1 204 No Content\r\n\r\ngarbage")
    assert not parser.is_reusable
