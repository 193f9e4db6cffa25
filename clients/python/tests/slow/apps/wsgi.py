"""A WSGI application that already uses its client before the server forks."""

import json
import os
import time
from pathlib import Path

import pawl

COUNTER = Path("counter")

locks = pawl.Client()
startup_lease = locks.lock("startup", shared=True)
locks.lock("leaves-an-idle-connection").release()


def increment():
    with locks.lock("counter"):
        value = int(COUNTER.read_text())
        time.sleep(0.01)
        COUNTER.write_text(str(value + 1))


def release_startup():
    try:
        startup_lease.release()
    except pawl.Lost as lost:
        return lost.reason


def keep():
    locks.lock("kept")
    return os.getpid()


def outlast():
    try:
        with locks.lock("short", max_hold=1) as lease:
            lease.wait_lost()
    except pawl.Lost as lost:
        return lost.reason


ROUTES = {f"/{route.__name__}": route for route in (increment, release_startup, keep, outlast)}


def application(environ, start_response):
    body = json.dumps(ROUTES.get(environ["PATH_INFO"], lambda: None)()).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
