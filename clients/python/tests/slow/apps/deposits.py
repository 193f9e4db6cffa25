"""A FastAPI application with the example's endpoint."""

from fastapi import FastAPI
from fastapi_endpoint import router

application = FastAPI()
application.include_router(router)


@application.get("/")
def ready():
    pass
