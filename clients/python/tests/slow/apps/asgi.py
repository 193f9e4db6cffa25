"""A FastAPI application with the routes of wsgi.py, whose sessions commit after the response."""

import asyncio
import os
import time
from pathlib import Path
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from one_request_per_key import OneRequestPerKey

import pawl

COUNTER = Path("counter")

locks = pawl.AsyncClient()
application = FastAPI()


def key_of(scope):
    return "counter" if scope["path"] in ("/increment", "/length") else None


application.add_middleware(OneRequestPerKey, locks=locks, key_of=key_of, wait=5)


def open_session(request: Request):
    session = {"value": int(COUNTER.read_text())}
    yield session

    time.sleep(0.02)
    request.state.lease.check()
    COUNTER.write_text(str(session["value"]))


@application.get("/")
def ready():
    pass


@application.get("/increment")
def increment(session: Annotated[dict, Depends(open_session)]):
    session["value"] += 1


@application.post("/length")
async def length(request: Request):
    return len(await request.body())


@application.get("/keep")
async def keep():
    await locks.lock("kept")
    return os.getpid()


@application.get("/outlast")
async def outlast():
    try:
        async with locks.lock("short", max_hold=1):
            await asyncio.sleep(60)
    except pawl.Lost as lost:
        return lost.reason
