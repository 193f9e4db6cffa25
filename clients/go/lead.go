package pawl

import (
	"context"
	"errors"
	"strings"
	"time"
)

// campaignDelay is how long Lead pauses before it campaigns again.
const campaignDelay = time.Second

// Lead campaigns for a key, and runs work in each term as the leader. The work must return when its
// context is canceled, because only then does the next campaign begin.
//
// Losses and outages are logged, and never end the call. Neither does a missing policy, if the call
// has seen it before or the sidecar has none. If the work returns while it still leads, Lead
// releases the key and returns the work's result. Otherwise it returns the context's error once
// that is set, or [ErrInvalid].
func (c *Client) Lead(ctx context.Context, key string, work Work, options ...Option) error {
	r, err := c.newRequest(opLead, []string{key}, options)
	if err != nil {
		return err
	}

	for {
		lease, err := c.acquireRequest(ctx, r)
		if err == nil {
			// Ask the lease, because the work's error may be the loss of another lock.
			if err = lease.run(ctx, work); !lease.wasLost() {
				return err
			}
		}

		switch {
		case lease != nil || errors.Is(err, ErrLost) || errors.Is(err, ErrUnavailable):
			c.log().WarnContext(ctx, "retrying leader election", "key", key, "error", err)
		case !r.policyWatch.isMissing(err):
			return err
		case !r.policyWatch.hasWarned:
			r.policyWatch.hasWarned = true
			c.log().WarnContext(ctx, "retrying leader election", "key", key,
				"error", asKind(err, ErrInvalid).Detail+"; waiting until the policy is created")
		}

		if err := sleep(ctx, campaignDelay); err != nil {
			return err
		}
	}
}

// A policyWatch lets a campaign tell a deleted policy from a mistyped name.
type policyWatch struct {
	isSeen bool
	// hasWarned is set if the policy's current absence has been logged.
	hasWarned bool
}

// see records that the sidecar has the policy.
func (w *policyWatch) see() { *w = policyWatch{isSeen: true} }

// observe records a failure that only an existing policy can cause.
func (w *policyWatch) observe(failure *Error) {
	isMoving := failure.Code == "policy_not_ready" &&
		(failure.Reason == "HeldBack" || failure.Reason == "Draining")
	if isMoving || strings.HasPrefix(failure.Code, "backend_") {
		w.see()
	}
}

// isMissing reports whether an acquire was refused because its policy is deleted, as it is for a
// move, or is yet to come.
func (w *policyWatch) isMissing(err error) bool {
	refusal := asKind(err, ErrInvalid)
	return refusal != nil && (refusal.hasNoPolicies || w.isSeen && refusal.Code == "unknown_policy")
}
