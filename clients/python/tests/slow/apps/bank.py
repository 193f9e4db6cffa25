"""A Django project with `ATOMIC_REQUESTS`, whose database is in the directory `PGHOST`."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import JsonResponse
from django.urls import path
from django_view import add_one, deposit, locks

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {**DATABASE, "ATOMIC_REQUESTS": True}},
    ROOT_URLCONF=__name__,
)


def deposit_with_the_lock_inside(request, account):
    """The mistake: the release precedes the commit."""
    with locks.lock(f"account/{account}"):
        balance = add_one(account)

    # This stands for the rest of a request.
    time.sleep(0.01)
    return JsonResponse({"balance": balance})


urlpatterns = [
    path("", lambda request: JsonResponse(None, safe=False)),
    path("outside/<int:account>", deposit),
    path("inside/<int:account>", deposit_with_the_lock_inside),
]
application = get_wsgi_application()
