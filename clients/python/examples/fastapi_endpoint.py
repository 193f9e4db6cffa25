"""A FastAPI endpoint that changes an account under its lock, and loses no update.

    app.include_router(router)
    app.add_middleware(RequestBodyLimitMiddleware, max_body_size=1024)

That middleware is in `starlette.middleware.body_limit`. Without it, or a limit in your proxy, a
body of any size stays in memory while its request waits for the lock.

It needs `sqlalchemy[asyncio]`, a `DATABASE_URL` such as `postgresql+psycopg://db/app`, and a table
`account` with the bigint columns `id`, `balance` and `fence`. Pawl's docs/fencing.md defines the
last one, and explains the statements.
"""

import logging
import os
from typing import Annotated

from fastapi import APIRouter, Body, HTTPException
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

import pawl

# After a cancellation, a timeout or a broken connection, a commit may still take effect after the
# release. The token makes the next holder see that write, or makes the database refuse it.
READ = "UPDATE account SET fence = :token WHERE id = :id AND fence <= :token RETURNING balance"
WRITE = "UPDATE account SET balance = :balance, fence = :token WHERE id = :id AND fence <= :token"

logger = logging.getLogger(__name__)
router = APIRouter()
locks = pawl.AsyncClient()
database = create_async_engine(os.environ["DATABASE_URL"])


class StaleToken(Exception):
    """A later holder has used the account."""


@router.post("/accounts/{account}/deposits")
async def deposit(
    account: int, amount: Annotated[int, Body(embed=True, gt=0, le=1_000_000)]
) -> dict[str, int]:
    # Under the lock, an unknown account would look like a stale token.
    async with database.connect() as connection:
        query = text("SELECT 1 FROM account WHERE id = :id")
        if not await connection.scalar(query, {"id": account}):
            raise HTTPException(404)

    # FastAPI has parsed the request, so `42` and `042` lock the same key.
    try:
        async with locks.lock(f"account/{account}", wait=5) as lease:
            balance = await add(account, amount, lease.token)
    except pawl.Held as error:
        raise HTTPException(409, "the account is busy") from error
    except (pawl.Unavailable, pawl.Lost, StaleToken) as error:
        # A loss can also follow a write that took effect.
        logger.warning("a deposit may have failed: %r", error)
        raise HTTPException(503, "the deposit may or may not have been made") from error

    # The response follows the release, so a caller who does not read it blocks nobody.
    return {"balance": balance}


async def add(account: int, amount: int, token: int) -> int:
    """Makes a deposit, and returns the new balance."""
    parameters = {"id": account, "token": token}

    # A session from a dependency would commit after the release, so begin the transactions here.
    async with database.begin() as transaction:
        balance: int | None = await transaction.scalar(text(READ), parameters)
        if balance is None:
            raise StaleToken

    # Slow work goes here. The token cannot undo a call to another service: see docs/payments.md.
    balance += amount

    # Other writes belong in this transaction, so that a stale token rolls them back too.
    async with database.begin() as transaction:
        written = await transaction.execute(text(WRITE), parameters | {"balance": balance})
        if not written.rowcount:
            raise StaleToken
    return balance
