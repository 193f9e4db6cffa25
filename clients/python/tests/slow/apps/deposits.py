"""A FastAPI application with the example's endpoint."""

from fastapi import FastAPI
from fastapi_endpoint import router
from starlette.middleware.body_limit import RequestBodyLimitMiddleware

application = FastAPI()
application.include_router(router)
application.add_middleware(RequestBodyLimitMiddleware, max_body_size=1024)


@application.get("/")
def ready():
    pass
