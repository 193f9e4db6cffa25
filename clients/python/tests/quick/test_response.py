"""What the client adds to httptools: limits, interim responses, and the reuse of a connection."""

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


def test_endless_interim_responses_are_refused() -> None:
    parser = ResponseParser()
    with pytest.raises(MalformedResponse):
        for _ in range(10_000):
            parser.feed(b"HTTP/1.1 100 Continue\r\n\r\n")


def test_an_endless_trailer_is_refused() -> None:
    parser = ResponseParser()
    parser.feed(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nname: ")
    with pytest.raises(MalformedResponse):
        for _ in range(100):
            parser.feed(b"x" * 1000)


def test_an_interim_response_neither_ends_nor_describes_the_final_one() -> None:
    interim = b"HTTP/1.1 103 Early Hints\r\nContent-Length: 9\r\n\r\n"
    response = interim + b"HTTP/1.1 423 Locked\r\nContent-Length: 2\r\n\r\n{}"

    for split in range(1, len(response)):
        parser = ResponseParser()
        body = parser.feed(response[:split])
        assert not (parser.is_complete or parser.is_reusable)

        body += parser.feed(response[split:])
        assert (parser.status, body, parser.is_reusable) == (423, b"{}", True)


@pytest.mark.parametrize(
    "start",
    [
        b"HTTP/1.1 100 Continue\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\na",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
    ],
)
def test_the_end_of_the_connection_does_not_complete_a_truncated_response(start: bytes) -> None:
    parser = ResponseParser()
    parser.feed(start)
    with pytest.raises(MalformedResponse):
        parser.feed_end()
