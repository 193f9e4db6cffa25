INSERT INTO pawl.locks (id, scope, key, token, hold, owner, channel, since, expires_at, heartbeat, vacancy, has_others, additions)
VALUES (-3795209887612665285, '=test', 'held', 1767225600000, '00000000000000000000000000000001', 'sample', '-c1',
        '2026-01-01', '2026-01-01', 7, 'reserved', true, NULL);
INSERT INTO pawl.heartbeats (id, epoch, expires_at, additions) VALUES (7, 1, '2100-01-01', NULL);
INSERT INTO pawl.waiters (lock_id, number, hold, is_shared, channel, since, keep_until, heartbeat, additions)
VALUES (-3795209887612665285, 1, '00000000000000000000000000000002', false, '-c2', '2026-01-01', '2100-01-01', 7, NULL);
INSERT INTO pawl.abandoned (hold, keep_until, additions) VALUES ('00000000000000000000000000000003', '2100-01-01', NULL);
INSERT INTO pawl.marks (scope, key, occurrence, owner, token, done_at, digests, expiries, keep_until, additions)
VALUES ('=test', 'held', 'monday', 'sample', 1809639014400000, '2026-01-01', '{d618fb157a4b382e92fcd4a830c5fa8a}',
        '{2100-01-01}', '2100-01-01', NULL);

INSERT INTO pawl.locks (id, scope, key, token, has_others) VALUES (1272284816323062497, '=test', 'shared', 1767225600000, true);
INSERT INTO pawl.sharers (lock_id, hold, token, owner, channel, since, expires_at, additions)
VALUES (1272284816323062497, '00000000000000000000000000000004', 1767225600000, 'reader', '-c1', '2026-01-01', '2100-01-01', NULL);

UPDATE pawl.epochs SET token_floor = 4102444800000, additions = NULL;

-- The functions that the sidecars of this version call.
SELECT 'pawl.abandon_lock(text,text,uuid,bigint)'::regprocedure;
SELECT 'pawl.acquire_any(text,text,uuid,bigint,boolean,text,text,bigint,boolean,boolean,bigint,bigint,bigint)'::regprocedure;
SELECT 'pawl.acquire_free(text,text,uuid,bigint,boolean,text,text,bigint)'::regprocedure;
SELECT 'pawl.acquire_locks(text,json,text,bigint)'::regprocedure;
SELECT 'pawl.add_to_mark(text,text,uuid,bigint,uuid,bigint,bigint,text,text)'::regprocedure;
SELECT 'pawl.allow_ttl(bigint,bigint)'::regprocedure;
SELECT 'pawl.beat(bigint,bigint,bigint)'::regprocedure;
SELECT 'pawl.check_revision(integer,text)'::regprocedure;
SELECT 'pawl.commit_as(boolean)'::regprocedure;
SELECT 'pawl.confirm_withdrawal(bigint)'::regprocedure;
SELECT 'pawl.forget_mark(text,text,uuid,bigint)'::regprocedure;
SELECT 'pawl.inspect(text,text)'::regprocedure;
SELECT 'pawl.mirror_holds(text,json)'::regprocedure;
SELECT 'pawl.poll_queue(text,text,uuid,bigint,boolean,boolean,bigint,bigint)'::regprocedure;
SELECT 'pawl.purge(bigint,bigint)'::regprocedure;
SELECT 'pawl.read_mark(text,text,uuid)'::regprocedure;
SELECT 'pawl.release_and_acquire(text,text,uuid,bigint,boolean,text,text,bigint,boolean,boolean,bigint,bigint,bigint,uuid,bigint)'::regprocedure;
SELECT 'pawl.release_lock(text,text,uuid,bigint)'::regprocedure;
SELECT 'pawl.release_locks(text,json)'::regprocedure;
SELECT 'pawl.release_with_min_hold(text,text,uuid,bigint,bigint)'::regprocedure;
SELECT 'pawl.renew_locks(text,json,bigint)'::regprocedure;
SELECT 'pawl.revision()'::regprocedure;
