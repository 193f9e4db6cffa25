package main

import (
	"context"
	"log"
	"strings"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/jackc/pgx/v5"
	pawl "github.com/pawl-dev/pawl/clients/go"
	"github.com/redis/go-redis/v9"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

// maxConnections is the greatest number of concurrent callers of one client.
const maxConnections = 64

// A client acquires a key, and returns the function that releases it. Concurrent callers pass
// different connection numbers. Any error ends the program.
type client func(connection int, key string) (release func())

var ctx = context.Background()

func open(kind, address string) client {
	const lockID = "hashtextextended($1, 0)"

	switch kind {
	case "lean":
		return openLean(strings.Split(address, ","))
	case "bare":
		return openBare(address)
	case "pawl":
		return openPawl(address)
	case "redsync":
		return openRedsync(address)
	case "concurrency":
		return openConcurrency(address)
	case "pgx":
		return openPgx(address, "SELECT pg_try_advisory_lock("+lockID+")")
	case "pgx-pool":
		return pooled(func() client { return open("pgx", address) })
	case "pgx-wait":
		return openPgx(address, "SELECT true FROM pg_advisory_lock("+lockID+")")
	case "pgx-transaction":
		return openPooledPgx(address)
	}
	log.Fatal("no such kind of client: ", kind)
	return nil
}

// pooled shares maxConnections clients among any number of callers. A lock keeps its client.
func pooled(openOne func() client) client {
	idle := make(chan client, maxConnections)
	for range maxConnections {
		idle <- openOne()
	}
	return func(_ int, key string) func() {
		lock := <-idle
		release := lock(0, key)
		return func() {
			release()
			idle <- lock
		}
	}
}

func openPawl(address string) client {
	locks := must(pawl.NewClient(pawl.WithURL("http://"+address), pawl.WithRetryFor(0)))
	return func(_ int, key string) func() {
		lease := must(locks.Lock(ctx, key))
		return func() { check(lease.Release()) }
	}
}

func openRedsync(address string) client {
	options := &redis.Options{Addr: address, PoolSize: maxConnections}
	locks := redsync.New(goredis.NewPool(redis.NewClient(options)))
	return func(_ int, key string) func() {
		mutex := locks.NewMutex(key)
		check(mutex.Lock())
		return func() { must(mutex.Unlock()) }
	}
}

func openConcurrency(address string) client {
	etcd := must(clientv3.New(clientv3.Config{Endpoints: []string{address}}))
	session := must(concurrency.NewSession(etcd, concurrency.WithTTL(10)))
	return func(_ int, key string) func() {
		mutex := concurrency.NewMutex(session, "/"+key)
		check(mutex.Lock(ctx))
		return func() { check(mutex.Unlock(ctx)) }
	}
}

// openPgx takes advisory locks on one connection, with prepared statements.
func openPgx(url, acquire string) client {
	connection := must(pgx.Connect(ctx, url))

	run := func(statement, key string) {
		var hasSucceeded bool
		check(connection.QueryRow(ctx, statement, key).Scan(&hasSucceeded))
		if !hasSucceeded {
			log.Fatal(statement, " returned false")
		}
	}
	return func(_ int, key string) func() {
		run(acquire, key)
		return func() { run("SELECT pg_advisory_unlock(hashtextextended($1, 0))", key) }
	}
}

// openPooledPgx takes advisory locks that end with their transaction, which is the only kind that
// works through a pooler in transaction mode. The acquire and the release take one round trip each.
func openPooledPgx(url string) client {
	connection := must(pgx.Connect(ctx, url+"?default_query_exec_mode=simple_protocol"))
	return func(_ int, key string) func() {
		must(connection.Exec(ctx, "BEGIN; SELECT pg_advisory_xact_lock(hashtextextended($1, 0))", key))
		return func() { must(connection.Exec(ctx, "COMMIT")) }
	}
}
