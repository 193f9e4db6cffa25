package pawl

import (
	"context"
	"log/slog"
	"time"
)

// A transport reaches either the sidecar's HTTP API or the test double.
type transport interface {
	// acquire makes one attempt, and waits for its grant. The context has no effect afterwards.
	acquire(ctx context.Context, r *request, log *slog.Logger) (stream, grant, error)
	// holder returns nil if the key is free.
	holder(ctx context.Context, policy, key string) (*Holder, error)
	// identity is equal for the transports of one sidecar.
	identity() any
	closeIdleConnections()
}

// A stream holds one lease for as long as it is open.
type stream interface {
	// follow starts to deliver the events after the grant, and continues until the stream ends.
	follow(observer)
	// catchUp returns when the events that have already arrived are delivered. It does not wait for
	// the sidecar.
	catchUp()
	// release releases the lease. A mark gets one attempt, because the caller retries it.
	release(kind releaseKind, giveUpAt time.Time) error
	// close ends the stream, which releases the lease too.
	close()
}

// A releaseKind is what a release tells the sidecar.
type releaseKind int

const (
	releasePlain releaseKind = iota
	// releaseMark marks the run of a job as done.
	releaseMark
	// releaseGiveUp reports a loss that the client has declared, which the sidecar logs and counts.
	releaseGiveUp
)

// An observer receives the events of a stream in order. Its methods must not call the stream.
type observer interface {
	extended(deadline)
	ended(leaseEnd)
}

type grant struct {
	tokens map[string]int64
	permit *int
	ttl    time.Duration
	// expiresIn is the time that was left when the sidecar sent the grant.
	expiresIn time.Duration
	deadline  deadline
}

// A leaseEnd says why a lease is not held any more.
type leaseEnd struct{ reason, detail string }

var (
	endDeadline = leaseEnd{"deadline", "the lease ran out of time: no renewal arrived, " +
		"MaxHold is expiring, or this process's wall clock is ahead of the sidecar's"}
	endReleased = leaseEnd{"released", "the lease was released"}
)

// A deadline is an instant on both clocks, and passes with the earlier one. Go's monotonic clock
// stops while the machine is suspended, and the wall clock can be set back.
type deadline struct{ monotonic, wall time.Time }

// newDeadline returns the deadline of an event that has just arrived. On its own, expiresIn would
// be too late if the event was delayed.
func newDeadline(expiresIn time.Duration, validUntil time.Time) deadline {
	now, wall := time.Now(), validUntil.Round(0)
	return deadline{monotonic: now.Add(min(expiresIn, wall.Sub(now))), wall: wall}
}

// remaining returns the time from now until the deadline, which is negative if it has passed.
func (d deadline) remaining(now time.Time) time.Duration {
	return min(d.monotonic.Sub(now), d.wall.Sub(now))
}
