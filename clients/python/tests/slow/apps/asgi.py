"""A FastAPI application with the routes of wsgi.py."""

import asyncio
import os
from pathlib import Path

from fastapi import FastAPI

import pawl

COUNTER = Path("counter")

locks = pawl.AsyncClient()
application = FastAPI()


@application.get("/")
def ready():
    pass


@application.get("/increment")
async def increment():
    async with locks.lock("counter", wait=5) as lease:
        value = int(COUNTER.read_text())
        await asyncio.sleep(0.02)
        lease.check()
        COUNTER.write_text(str(value + 1))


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
