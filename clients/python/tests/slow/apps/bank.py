"""A Django project with `ATOMIC_REQUESTS`, whose database is in the directory `PGHOST`."""

import time

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST
from django_view import deposit, locks

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "postgres"}
settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {**DATABASE, "ATOMIC_REQUESTS": True}},
    ROOT_URLCONF=__name__,
)


def add_one_without_a_fence(account):
    """The example's fence would keep every update, wherever the lock is."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT balance FROM account WHERE id = %s", [account])
        balance = cursor.fetchone()[0] + 1
        cursor.execute("UPDATE account SET balance = %s WHERE id = %s", [balance, account])
    return balance


@transaction.non_atomic_requests
def deposit_with_the_lock_outside(request, account):
    with locks.lock(f"account/{account}"), transaction.atomic(durable=True):
        balance = add_one_without_a_fence(account)
    return respond_slowly(balance)


def deposit_with_the_lock_inside(request, account):
    """The mistake: the release precedes the commit."""
    with locks.lock(f"account/{account}"):
        balance = add_one_without_a_fence(account)
    return respond_slowly(balance)


def respond_slowly(balance):
    # This stands for the rest of a request.
    time.sleep(0.01)
    return JsonResponse({"balance": balance})


def wrapped_deposit(request, account):
    """Hides the example's `non_atomic_requests`, as a class-based view or `@api_view` does."""
    return deposit(request, account)


urlpatterns = [
    path("", lambda request: JsonResponse(None, safe=False)),
    path("accounts/<int:account>/deposits", require_POST(deposit)),
    path("outside/<int:account>", deposit_with_the_lock_outside),
    path("inside/<int:account>", deposit_with_the_lock_inside),
    path("wrapped/<int:account>", wrapped_deposit),
]
application = get_wsgi_application()
