"""The transport to a real sidecar."""

from __future__ import annotations

from collections import deque
from pathlib import Path
from socket import socket

import h11

from ._clock import now
from ._connection import CONNECTION_ERRORS, Address, Connection, ConnectionPool
from ._errors import Invalid, Unavailable
from ._io import Io
from ._request import AcquireRequest
from ._transport import Ended, Event, Refused, ReleaseKind
from ._wire import EventParser, decode_error, encode_acquire, encode_release

# How long connecting and sending an acquire may take.
SEND_TIMEOUT = 5.0


class HttpTransport:
    """Sends each acquire as a request for an event stream, and each release as a `DELETE`."""

    def __init__(self, address: Address, token_file: Path | None) -> None:
        self._address = address
        self._token_file = token_file
        self._pool = ConnectionPool(address)

    async def open(self, io: Io, request: AcquireRequest) -> HttpStream:
        path, body = encode_acquire(request)
        headers = [("Accept", "text/event-stream"), ("Content-Type", "application/json")]

        connection = await self._send(io, "POST", path, headers, body, now() + SEND_TIMEOUT)
        return HttpStream(self._pool, connection)

    async def release(self, io: Io, lease_id: str, kind: ReleaseKind, give_up_at: float) -> None:
        path = encode_release(lease_id, kind)
        connection = await self._send(io, "DELETE", path, [], b"", give_up_at)

        status, body = 0, b""
        try:
            while not isinstance(part := connection.receive(), h11.EndOfMessage):
                if part is None:
                    await connection.wait(io, give_up_at)
                elif isinstance(part, h11.Response):
                    status = part.status_code
                elif isinstance(part, h11.Data):
                    body += part.data
        except CONNECTION_ERRORS as error:
            raise self._unreachable(error) from None
        finally:
            self._pool.give_back(connection)

        if status != 204:
            raise decode_error(status, body)

    def close(self) -> None:
        self._pool.close()

    async def _send(
        self,
        io: Io,
        method: str,
        path: str,
        headers: list[tuple[str, str]],
        body: bytes,
        give_up_at: float,
    ) -> Connection:
        """Sends a request, and returns the connection on which its response will arrive."""
        common = [("Host", self._address.host_header), ("Content-Length", str(len(body)))]
        request = h11.Request(
            method=method, target=path, headers=[*common, *headers, *self._authorization()]
        )

        try:
            connection = await self._pool.take(io, give_up_at)
            try:
                await connection.send(io, request, body, give_up_at)
            except BaseException:
                connection.close()
                raise
        except CONNECTION_ERRORS as error:
            raise self._unreachable(error) from None
        return connection

    def _authorization(self) -> list[tuple[str, str]]:
        """Reads the token for each request, because the sidecar creates the file when it starts."""
        if self._token_file is None:
            return []

        name = f"the token file {self._token_file} (PAWL_TOKEN_FILE)"
        try:
            token = self._token_file.read_text(encoding="latin-1").strip()
        except FileNotFoundError:
            raise Unavailable(f"{name} does not exist; is the sidecar up?", "no_sidecar") from None
        except OSError as error:
            raise Invalid(f"cannot read {name}: {error.strerror}", "unauthorized") from None

        if not (token.isascii() and token.isprintable()):
            raise Invalid(f"{name} must contain one line of ASCII", "unauthorized")
        return [("Authorization", f"Bearer {token}".strip())]

    def _unreachable(self, error: Exception) -> Unavailable:
        return Unavailable(
            f"the sidecar at {self._address.url} does not respond ({_describe(error)}); "
            "check that it runs, and that PAWL_URL is its address",
            "no_sidecar",
        )


class HttpStream:
    """The response to an acquire, which is either an event stream or an error."""

    def __init__(self, pool: ConnectionPool, connection: Connection) -> None:
        self._pool = pool
        self._connection = connection
        self._parser = EventParser()
        self._events: deque[Event] = deque()
        self._status = 0
        self._error_body = b""
        self._has_ended = False
        self.last_received = now()

    @property
    def socket(self) -> socket:
        return self._connection.socket

    @property
    def is_finished(self) -> bool:
        return self._has_ended and not self._events

    def next_event(self) -> Event | None:
        try:
            while not self._events and not self._has_ended:
                part = self._connection.receive()
                if part is None:
                    break
                self._handle(part)
        except CONNECTION_ERRORS as error:
            self._end(Ended("disconnected", f"the connection ended ({_describe(error)})"))

        return self._events.popleft() if self._events else None

    def interrupt(self) -> None:
        self._connection.shut_down()

    def close(self) -> None:
        # A connection whose response is incomplete is closed, which releases the lease.
        self._pool.give_back(self._connection)

    def _handle(self, part: h11.Event) -> None:
        self.last_received = now()

        if isinstance(part, h11.Response):
            self._status = part.status_code
        elif isinstance(part, h11.Data) and self._status == 200:
            self._events.extend(self._parser.feed(part.data))
        elif isinstance(part, h11.Data):
            self._error_body += part.data
        elif isinstance(part, h11.EndOfMessage) and self._status == 200:
            self._end(Ended("disconnected", "the sidecar ended the stream"))
        elif isinstance(part, h11.EndOfMessage):
            self._end(Refused(decode_error(self._status, self._error_body)))

    def _end(self, last_event: Event) -> None:
        self.last_received = now()
        self._has_ended = True
        self._events.append(last_event)


def _describe(error: Exception) -> str:
    # h11 quotes the bytes that it rejects, and those may contain the lease id.
    return str(error) if isinstance(error, OSError) else "the response is incomplete or invalid"
