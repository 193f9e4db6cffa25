"""ASGI middleware that lets one request for each key run at a time, across all replicas.

    app.add_middleware(OneRequestPerKey, locks=pawl.AsyncClient(), key_of=account_of)

A handler finds its lease in `request.state.lease`. It should send `lease.token` with its writes, or
at least call `lease.check()` before it commits.
"""

from collections.abc import Callable

from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

import pawl


class OneRequestPerKey:
    """Holds the lock until the application has returned, and not only until it has responded.

    FastAPI runs the end of a dependency with `yield`, which is where a session commits, after it
    has sent the response. `@app.middleware("http")` would therefore release the lock too early.

    It reads the body first, so that a slow upload cannot block the key. The body stays in memory
    while the request waits, so one above `max_body_bytes` gets 413.
    """

    def __init__(
        self,
        app: ASGIApp,
        locks: pawl.AsyncClient,
        key_of: Callable[[Scope], str | None],
        wait: pawl.Duration = 10,
        max_body_bytes: int = 2**20,
    ) -> None:
        self.app = app
        self.locks = locks
        self.key_of = key_of
        self.wait = wait
        self.max_body_bytes = max_body_bytes

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        key = self.key_of(scope) if scope["type"] == "http" else None
        if key is None:
            await self.app(scope, receive, send)
            return

        try:
            body = await read_body(Request(scope, receive), self.max_body_bytes)
        except ClientDisconnect:
            return
        if body is None:
            await PlainTextResponse("The body is too large.", 413)(scope, receive, send)
            return

        try:
            lease = await self.locks.lock(key, wait=self.wait)
        except (pawl.Held, pawl.Unavailable) as error:
            status = 409 if isinstance(error, pawl.Held) else 503
            response = PlainTextResponse("Try again later.", status, {"Retry-After": "1"})
            await response(scope, receive, send)
            return

        # `async with lease` would cancel the request on a loss. That does not stop a handler that
        # runs on a thread, and the key would be freed at the deadline even if it still worked.
        try:
            scope.setdefault("state", {})["lease"] = lease
            await self.app(scope, replay(body, receive), send)
        finally:
            await lease.release()


async def read_body(request: Request, max_bytes: int) -> bytes | None:
    """Returns the whole body, or None as soon as it exceeds `max_bytes`."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > max_bytes:
            return None
    return bytes(body)


def replay(body: bytes, receive: Receive) -> Receive:
    """Returns a `receive` that delivers the body again, and then the caller's disconnect."""
    unread: list[Message] = [{"type": "http.request", "body": body}]

    async def receive_again() -> Message:
        return unread.pop() if unread else await receive()

    return receive_again
