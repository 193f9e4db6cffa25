--liquibase formatted sql

--changeset shop:1
CREATE TABLE account (id bigint PRIMARY KEY, balance bigint NOT NULL);
CREATE TABLE migrated_by (pod text NOT NULL);
INSERT INTO account SELECT n, 100 FROM generate_series(1, 1000) n;

--changeset shop:2
UPDATE account SET balance = balance * 100;
INSERT INTO migrated_by VALUES (current_setting('application_name'));
SELECT pg_advisory_xact_lock(1);

--changeset shop:3 runInTransaction:false
CREATE INDEX CONCURRENTLY account_balance ON account (balance);
