package pawl

import (
	"context"
	"errors"
)

// try makes the requests of a TryLock. Only a Timeout lets it retry during an outage.
func (c *Client) try(ctx context.Context, r *request) (*Lease, error) {
	t := &tryCall{client: c, request: r}
	if r.timeout.value == 0 {
		return t.attempt(ctx)
	}

	bounded, cancel := context.WithTimeout(ctx, r.timeout.value)
	defer cancel()
	lease, err := t.retry(bounded)

	switch {
	case !errors.Is(err, context.DeadlineExceeded) || ctx.Err() != nil:
		return lease, err
	case t.obstacle != nil:
		return nil, t.obstacle
	default:
		return nil, unavailable("timed_out", "the try got no response within its Timeout of %v; "+
			"the sidecar or its backend is slow", r.timeout.value)
	}
}

type tryCall struct {
	client  *Client
	request *request
	// obstacle is the last refusal, which explains a timeout.
	obstacle error
}

// retry repeats the attempt while the sidecar is unavailable, until ctx ends.
func (t *tryCall) retry(ctx context.Context) (*Lease, error) {
	for delay := initialRetryDelay; ; delay = min(2*delay, maxRetryDelay) {
		lease, err := t.attempt(ctx)
		if !errors.Is(err, ErrUnavailable) {
			return lease, err
		}

		t.obstacle = err
		if err := sleep(ctx, delay); err != nil {
			return nil, err
		}
	}
}

// attempt first asks without a wait, because the sidecar keeps a waiter through an outage. It waits
// only if the refusal shows that the backend works, and that nobody is using the key.
func (t *tryCall) attempt(ctx context.Context) (*Lease, error) {
	lease, err := t.client.attempt(ctx, t.request)
	if refusal := asKind(err, ErrHeld); refusal == nil || !t.waitsFor(refusal) {
		return lease, err
	}

	t.obstacle = err
	waiter := *t.request
	waiter.skipIfHeld, waiter.wait = true, waiter.timeout
	return t.client.attempt(ctx, &waiter)
}

func (t *tryCall) waitsFor(refusal *Error) bool {
	switch r := t.request; {
	case refusal.allowsSkip():
		return false
	case r.timeout.isSet:
		return r.timeout.value > 0
	default:
		// A queued writer may wait for the other readers without limit.
		return !r.shared || refusal.Reason != "reserved"
	}
}
