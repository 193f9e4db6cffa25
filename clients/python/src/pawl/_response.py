"""Parses the subset of HTTP/1.1 (RFC 9112) in which the sidecar responds. It does no I/O.

A body is chunked or has a `Content-Length`. Any other body is ignored, and ends the connection.
"""

from __future__ import annotations

import re
from collections.abc import Callable

# The limit of a head, and of a line between chunks.
MAX_HEAD_SIZE = 65536

_STATUS_LINE = re.compile(rb"http/1\.([01]) ([2-5]\d\d)\b")
_FRAMING_HEADER = re.compile(rb"\r\n(connection|content-length|transfer-encoding):([^\r]*)")
_CHUNK_SIZE = re.compile(rb"[0-9a-fA-F]{1,8}")


class MalformedResponse(OSError):
    """The response is not in that subset. The message never quotes it, as it has the lease id."""

    def __init__(self) -> None:
        super().__init__("the response is incomplete or invalid")


class ResponseParser:
    """Parses one response, which may arrive in any pieces."""

    def __init__(self) -> None:
        self.status = 0
        """The status, or 0 until the head has arrived."""

        self._buffer = b""
        self._keeps_alive = False
        # The bytes that are left of the body or the chunk.
        self._remaining = 0
        # What follows those bytes: a text up to the delimiter, or else the end of the response.
        self._parse_text: Callable[[ResponseParser, bytes], None] | None = ResponseParser._on_head
        self._delimiter = b"\r\n\r\n"

    @property
    def is_complete(self) -> bool:
        return self._parse_text is None and not self._remaining

    @property
    def is_reusable(self) -> bool:
        """Whether the connection can serve another request."""
        return self.is_complete and self._keeps_alive and not self._buffer

    def feed(self, data: bytes) -> bytes:
        """Returns the part of the body that is in `data`, or raises `MalformedResponse`."""
        buffer, body = self._buffer + data, b""

        while buffer:
            if self._remaining:
                part, buffer = buffer[: self._remaining], buffer[self._remaining :]
                self._remaining -= len(part)
                body += part
            elif self._parse_text and self._delimiter in buffer:
                text, _, buffer = buffer.partition(self._delimiter)
                self._parse_text(self, text)
            else:
                break

        if len(buffer) > MAX_HEAD_SIZE:
            raise MalformedResponse
        self._buffer = buffer
        return body

    def _on_head(self, head: bytes) -> None:
        head = head.lower()
        status_line = _STATUS_LINE.match(head)
        if not status_line:
            raise MalformedResponse

        headers = {name: value.strip() for name, value in _FRAMING_HEADER.findall(head)}
        encoding, length = headers.get(b"transfer-encoding"), headers.get(b"content-length")
        self.status = int(status_line[2])
        self._keeps_alive = status_line[1] == b"1" and headers.get(b"connection") != b"close"
        self._delimiter = b"\r\n"

        if self.status == 204:
            self._parse_text = None
        elif encoding == b"chunked":
            self._parse_text = ResponseParser._on_chunk_size
        elif encoding is None and length is None:
            self._keeps_alive, self._parse_text = False, None
        elif encoding is None and length and length.isdigit() and len(length) < 10:
            self._remaining, self._parse_text = int(length), None
        else:
            raise MalformedResponse

    def _on_chunk_size(self, line: bytes) -> None:
        if not _CHUNK_SIZE.fullmatch(line):
            raise MalformedResponse

        self._remaining = int(line, 16)
        is_last = not self._remaining
        self._parse_text = ResponseParser._on_trailer if is_last else ResponseParser._on_chunk_end

    def _on_chunk_end(self, line: bytes) -> None:
        if line:
            raise MalformedResponse
        self._parse_text = ResponseParser._on_chunk_size

    def _on_trailer(self, line: bytes) -> None:
        if not line:
            self._parse_text = None
