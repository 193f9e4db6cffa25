"""A Django view that locks outside of its transaction, and commits inside of its lock.

With `ATOMIC_REQUESTS`, Django commits after the view has returned, and so after the release. The
next holder would read the old balance, so the view opts out and has a transaction of its own.

If your view needs the request's body, read it before the lock. Under WSGI, a slow upload would
otherwise block the key.
"""

from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse

import pawl

locks = pawl.Client()


@transaction.non_atomic_requests
def deposit(request: HttpRequest, account: int) -> JsonResponse:
    with locks.lock(f"account/{account}", wait=5) as lease, transaction.atomic():
        balance = add_one(account)
        # A loss that is found here rolls the transaction back.
        lease.check()
    return JsonResponse({"balance": balance})


def add_one(account: int) -> int:
    """Reads the balance and then writes it, which loses updates unless the account is locked."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT balance FROM account WHERE id = %s", [account])
        balance: int = cursor.fetchone()[0] + 1
        cursor.execute("UPDATE account SET balance = %s WHERE id = %s", [balance, account])
    return balance
