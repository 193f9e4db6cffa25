-- The table of the clients' examples, and functions with which a test delays the writes of a
-- balance. Those are numbered from 1, in the order of their arrival. Call the functions on one
-- connection.

CREATE TABLE account (
    id bigint PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0,
    fence bigint NOT NULL DEFAULT 0
);
INSERT INTO account VALUES (42), (43);

-- A test fails instead of hanging.
ALTER DATABASE postgres SET statement_timeout = '30s';

CREATE SEQUENCE write_number;

-- Write N holds the advisory lock -N until it has ended, and needs the lock N to proceed.
CREATE FUNCTION wait_while_delayed() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    number bigint := nextval('write_number');
BEGIN
    PERFORM pg_advisory_xact_lock(-number);
    LOOP
        BEGIN
            PERFORM pg_advisory_xact_lock(number);
            RETURN NULL;
        EXCEPTION WHEN query_canceled THEN
            -- This stands for a write that is still in the network, which no driver can cancel.
        END;
    END LOOP;
END $$;

-- A statement's trigger runs before the statement has locked any row.
CREATE TRIGGER wait_while_delayed BEFORE UPDATE OF balance ON account
FOR EACH STATEMENT EXECUTE FUNCTION wait_while_delayed();

-- Makes a write wait when it arrives.
CREATE FUNCTION delay_write(number bigint) RETURNS void LANGUAGE sql AS $$
    SELECT pg_advisory_lock(number);
$$;

-- Returns when a delayed write has arrived.
CREATE FUNCTION await_write(number bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    WHILE NOT EXISTS (
        SELECT FROM pg_locks WHERE locktype = 'advisory' AND objid = number AND NOT granted
    ) LOOP
        PERFORM pg_sleep(0.01);
    END LOOP;
END $$;

-- Lets a delayed write proceed, and returns when its transaction has ended.
CREATE FUNCTION finish_write(number bigint) RETURNS void LANGUAGE sql AS $$
    SELECT pg_advisory_unlock(number);
    SELECT pg_advisory_xact_lock(-number);
$$;
