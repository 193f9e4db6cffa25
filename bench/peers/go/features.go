package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// A performer makes one call, and releases what that has acquired. It reports false if the call was
// refused or skipped.
type performer func(operation string, arguments []string) bool

func connect(kind, address string) performer {
	if kind == "lean" {
		return leanPair{dialLean(address), dialLean(address)}.perform
	}
	return library{must(pawl.NewClient(pawl.WithURL("http://" + address)))}.perform
}

func timeCall(perform performer, operation string, arguments []string) []any {
	start := time.Now()
	hasSucceeded := perform(operation, arguments)
	micros := float64(time.Since(start)) / float64(time.Microsecond)

	if hasSucceeded {
		return []any{micros, 1}
	}
	return []any{micros, 0}
}

type library struct{ *pawl.Client }

func (locks library) perform(operation string, arguments []string) bool {
	key := arguments[0]
	work := func(context.Context, *pawl.Lease) error { return nil }

	switch operation {
	case "lock":
		check(must(locks.LockAll(ctx, arguments)).Release())
	case "try":
		lease, ok, err := locks.TryLock(ctx, key)
		check(err)
		return ok && lease.Release() == nil
	case "shared":
		check(must(locks.Lock(ctx, key, pawl.Shared())).Release())
	case "permit":
		check(must(locks.Lock(ctx, key, pawl.Permits(number(arguments[1])))).Release())
	case "once":
		return must(locks.Once(ctx, key, work, pawl.Occurrence(arguments[1])))
	case "lead":
		check(locks.Lead(ctx, key, work))
	case "inspect":
		return must(locks.Holder(ctx, key)) != nil
	default:
		log.Fatal("no such operation: ", operation)
	}
	return true
}

// A leanPair has a second connection for a leader's stream.
type leanPair struct{ calls, stream *leanConnection }

func (p leanPair) perform(operation string, arguments []string) bool {
	if operation == "list" {
		return bytes.Contains(p.get("/v1/locks/-"), []byte(`"leases":[{`))
	}

	switch path := "/v1/locks/-/" + arguments[0]; operation {
	case "lock":
		if len(arguments) == 1 {
			return p.cycle(path, acquireBody, "")
		}
		return p.cycle("/v1/locks/-", fmt.Sprintf(`{"keys":%s}`, must(json.Marshal(arguments))), "")
	case "try":
		return p.cycle(path, `{"wait":"0s"}`, "")
	case "shared":
		return p.cycle(path, `{"wait":"30s","mode":"shared"}`, "")
	case "permit":
		return p.cycle(path, `{"wait":"30s","permits":`+arguments[1]+`}`, "")
	case "once":
		return p.cycle("/v1/once/-/"+arguments[0], `{"occurrence":"`+arguments[1]+`"}`, "?done=true")
	case "lead":
		p.lead(path)
		return true
	case "inspect":
		return bytes.Contains(p.get(path), []byte(`"held":true`))
	}
	log.Fatal("no such operation: ", operation)
	return false
}

func (p leanPair) get(path string) []byte {
	return p.calls.send("200", "GET %s HTTP/1.1\r\nhost: localhost\r\n\r\n", path)
}

func (p leanPair) cycle(path, body, releaseQuery string) bool {
	must(fmt.Fprintf(p.calls.socket, postFormat, path, "application/json", len(body), body))
	switch status, grant := p.calls.receive(); status {
	case "200":
		p.calls.release(between(grant, `"leaseId":"`, `"`) + releaseQuery)
		return true
	case "409", "423":
	default:
		log.Fatalf("the sidecar responded with %s: %s", status, grant)
	}
	return false
}

// lead holds the key by an event stream, and reads that up to its last chunk.
func (p leanPair) lead(path string) {
	const body = `{"wait":"unlimited"}`
	must(fmt.Fprintf(p.stream.socket, postFormat, path, "text/event-stream", len(body), body))
	if status, problem := p.stream.receive(); status != "200" {
		log.Fatalf("the sidecar responded with %s: %s", status, problem)
	}

	for {
		line := must(p.stream.reader.ReadSlice('\n'))
		if leaseID := between(line, `"leaseId":"`, `"`); leaseID != "" {
			p.calls.release(leaseID)
		}
		if string(line) == "0\r\n" {
			must(p.stream.reader.ReadSlice('\n'))
			return
		}
	}
}
