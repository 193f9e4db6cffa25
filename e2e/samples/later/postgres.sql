INSERT INTO pawl.locks (id, scope, key, token, hold, owner, channel, since, expires_at, heartbeat, vacancy, has_others, additions)
VALUES (-3795209887612665285, '=test', 'held', 1767225600000, '00000000000000000000000000000001', 'sample', '-c1',
        '2026-01-01', '2026-01-01', 7, 'unheard_of', true, '{"addition": 1}');
INSERT INTO pawl.heartbeats (id, epoch, expires_at, additions) VALUES (7, 1, '2100-01-01', '{"addition": 1}');
INSERT INTO pawl.waiters (lock_id, number, hold, is_shared, channel, since, keep_until, heartbeat, additions)
VALUES (-3795209887612665285, 1, '00000000000000000000000000000002', false, '-c2', '2026-01-01', '2100-01-01', 7, '{"addition": 1}');
INSERT INTO pawl.abandoned (hold, keep_until, additions) VALUES ('00000000000000000000000000000003', '2100-01-01', '{"addition": 1}');
INSERT INTO pawl.marks (scope, key, occurrence, owner, token, done_at, digests, expiries, keep_until, additions)
VALUES ('=test', 'held', 'monday', 'sample', 1809639014400000, '2026-01-01', '{d618fb157a4b382e92fcd4a830c5fa8a}',
        '{2100-01-01}', '2100-01-01', '{"addition": 1}');

INSERT INTO pawl.locks (id, scope, key, token, has_others) VALUES (1272284816323062497, '=test', 'shared', 1767225600000, true);
INSERT INTO pawl.sharers (lock_id, hold, token, owner, channel, since, expires_at, additions)
VALUES (1272284816323062497, '00000000000000000000000000000004', 1767225600000, 'reader', '-c1', '2026-01-01', '2100-01-01', '{"addition": 1}');

UPDATE pawl.epochs SET token_floor = 4102444800000, additions = '{"addition": 1}';
