package pawl

import (
	"context"
	"time"
)

const (
	initialRetryDelay = 50 * time.Millisecond
	maxRetryDelay     = time.Second
)

func (c *Client) acquire(
	ctx context.Context, op operation, keys []string, options []Option,
) (*Lease, error) {
	r, err := c.newRequest(op, keys, options)
	if err != nil {
		return nil, err
	}
	return c.acquireRequest(ctx, r)
}

// acquireRequest returns a lease that is held, and retries while the sidecar is unavailable.
// Whenever it fails, it leaves no stream open.
func (c *Client) acquireRequest(ctx context.Context, r *request) (*Lease, error) {
	if lease, err := c.acquireNested(ctx, r); lease != nil || err != nil {
		return lease, err
	}
	if r.op == opTryLock {
		return c.try(ctx, r)
	}

	calledAt, wait := time.Now(), r.wait.value
	var outageStart time.Time
	var delay time.Duration

	for {
		startedAt := time.Now()
		lease, err := c.attempt(ctx, r)
		failure := asKind(err, ErrUnavailable)
		if failure == nil {
			return lease, err
		}
		r.policyWatch.observe(failure)

		// Time in the queue is not part of an outage, so a caller that has waited for hours still
		// survives a restart of the sidecar.
		failedAt, isWaiting := startedAt, time.Since(calledAt) < wait
		if isWaiting {
			failedAt = time.Now().Add(-failure.silence)
		}
		if outageStart.IsZero() || failedAt.Sub(startedAt) > c.retryFor {
			outageStart, delay = failedAt, initialRetryDelay
		}

		left := c.retryFor - time.Since(outageStart)
		pauseOutlasts := failure.Code == "backend_recovering" && failure.RetryAfter > left
		if left <= 0 || pauseOutlasts && !isWaiting && !r.skipIfHeld {
			return nil, err
		}
		c.log().DebugContext(ctx, "retrying the acquire", "keys", r.keys, "error", err)
		if err := sleep(ctx, min(delay, left)); err != nil {
			return nil, err
		}

		delay = min(2*delay, maxRetryDelay)
		if wait != unlimited {
			r.wait.value = roundUp(max(0, wait-time.Since(calledAt)))
		}
	}
}

func (c *Client) attempt(ctx context.Context, r *request) (*Lease, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	stream, grant, err := c.transport.acquire(ctx, r, c.log())
	if err != nil {
		return nil, err
	}
	margin, err := chooseMargin(r, grant)
	if err != nil {
		// The release can only report a loss, and no work has started.
		_ = newLease(ctx, r, stream, grant, 0).Release()
		return nil, err
	}

	// The process may have been paused since the grant was sent.
	lease := newLease(ctx, r, stream, grant, margin)
	if lease.checkClock() != nil {
		return nil, lease.Release()
	}
	return lease, nil
}

func chooseMargin(r *request, g grant) (time.Duration, error) {
	// A grant has at least half of its ttl left, unless MaxHold is shorter. Scale the margin down
	// in that case, or the lease could be lost before the work starts.
	if !r.margin.isSet {
		return max(0, min(g.ttl, 2*g.expiresIn)/10), nil
	}

	// The sidecar renews only when two thirds of the ttl are left.
	if r.margin.value > g.ttl/2 {
		return 0, invalid("invalid_field",
			"Margin is %v, but must be at most half of the ttl, which is %v; "+
				"use a smaller Margin or a longer TTL", r.margin.value, g.ttl)
	}
	return r.margin.value, nil
}

// sleep waits for d, or returns the context's error if that comes first.
func sleep(ctx context.Context, d time.Duration) error {
	timer := time.NewTimer(d)
	defer timer.Stop()

	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
