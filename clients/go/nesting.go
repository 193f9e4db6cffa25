package pawl

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// leaseKey is the key of a context's innermost lease.
type leaseKey struct{}

// nesting is the place of a lease among those that share its lock. They form a tree, which a lease
// leaves when it is released and has no inner ones. The keys are free when the root has left.
type nesting struct {
	request *request
	// enclosing is the lease in the context of the acquire, which may be that of another lock.
	enclosing *Lease
	// outer is the lease that this one shares, or nil for the root.
	outer *Lease
	// turn is closed when no earlier inner lease of outer conflicts with this one.
	turn      chan struct{}
	hasWarned atomic.Bool

	// The mutex of the lease's state guards the fields below.

	// inner is in the order of arrival, and includes those that wait for their turn.
	inner   []*Lease
	hasTurn bool
	// isClosed keeps new acquires out, while Once waits for the inner leases.
	isClosed bool
}

func newNesting(ctx context.Context, r *request) nesting {
	return nesting{request: r, enclosing: leaseOf(ctx)}
}

func leaseOf(ctx context.Context) *Lease {
	lease, _ := ctx.Value(leaseKey{}).(*Lease)
	return lease
}

// acquireNested returns a lease inside one of ctx, or nil and no error if the acquire is an
// ordinary one.
func (c *Client) acquireNested(ctx context.Context, r *request) (*Lease, error) {
	for outer := leaseOf(ctx); outer != nil; outer = outer.enclosing {
		if !outer.overlaps(r) || !outer.isOpen() {
			continue
		}
		if !r.reentrant {
			c.warnIfWaitingFor(ctx, outer, r)
			break
		}

		if err := outer.checkCovers(r); err != nil {
			return nil, err
		}
		// The outer lease may have been released by now.
		if inner := outer.newInner(ctx, r); inner.join() {
			if err := inner.awaitTurn(ctx); err != nil {
				_ = inner.Release()
				return nil, err
			}
			return inner, nil
		}
	}
	return nil, nil
}

// warnIfWaitingFor does not fail, because a goroutine that was started under a lock may rightly
// wait for it.
func (c *Client) warnIfWaitingFor(ctx context.Context, outer *Lease, r *request) {
	waits := r.wait.value > 0 && !r.skipIfHeld && (r.permits == nil || *r.permits == 1)
	conflicts := !r.shared || !outer.state.root.request.shared

	if waits && conflicts && !outer.wasLost() && !outer.hasWarned.Swap(true) {
		c.log().WarnContext(ctx, "this context is waiting for a key which it already holds; "+
			"pass pawl.Reentrant() to share the outer lease", "keys", r.keys)
	}
}

// overlaps reports whether the lease's lock has a key of r.
func (l *Lease) overlaps(r *request) bool {
	return l.request.sidecar == r.sidecar && l.request.policy == r.policy &&
		slices.ContainsFunc(r.keys, l.state.hasKey)
}

func (s *leaseState) hasKey(key string) bool { return slices.Contains(s.keys, key) }

func (l *Lease) isOpen() bool {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()
	return !l.isReleased && !l.isClosed
}

// checkCovers refuses a request for more than the lease has, which would wait for the lease.
func (l *Lease) checkCovers(r *request) error {
	for _, key := range r.keys {
		if !l.state.hasKey(key) {
			return invalid("nested_lock", "the outer lease has only some of the keys, and not %q; "+
				"add it to the outer acquire, or acquire it on its own", key)
		}
	}
	if l.request.shared && !r.shared {
		return invalid("nested_lock", "cannot lock %s exclusively inside a shared lease; "+
			"make the outer lease exclusive", strings.Join(r.keys, ", "))
	}
	return nil
}

func (l *Lease) newInner(ctx context.Context, r *request) *Lease {
	inner := &Lease{state: l.state, keys: r.keys, nesting: newNesting(ctx, r)}
	inner.outer, inner.turn = l, make(chan struct{})

	inner.tokens = make(map[string]int64, len(r.keys))
	for _, key := range r.keys {
		inner.tokens[key] = l.state.root.tokens[key]
	}
	inner.ctx = inner.bind(context.WithoutCancel(ctx))
	return inner
}

// join queues the lease inside its outer one, and reports whether that is still open.
func (l *Lease) join() bool {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()

	if l.outer.isReleased || l.outer.isClosed {
		return false
	}
	l.enqueue()
	return true
}

// awaitTurn returns nil when the lease has its turn and is held.
func (l *Lease) awaitTurn(ctx context.Context) error {
	timeout := time.NewTimer(l.request.wait.value)
	defer timeout.Stop()

	select {
	case <-l.turn:
	case <-l.ctx.Done():
	case <-ctx.Done():
	case <-timeout.C:
	}

	// A loss comes first, because it may be what has canceled ctx.
	if err := l.Check(); err != nil {
		return err
	}
	if err := ctx.Err(); err != nil {
		return err
	}

	select {
	case <-l.turn:
		return nil
	default:
		return l.refusal()
	}
}

// refusal returns the error of a lease that has not got its turn.
func (l *Lease) refusal() error {
	l.state.mu.Lock()
	defer l.state.mu.Unlock()

	// A reader that finds readers at the front is only behind a writer that waits for them.
	reason := "held"
	if l.request.shared && l.outer.inner[0].request.shared {
		reason = "reserved"
	}
	detail := fmt.Sprintf("the key %s is busy with another call inside the same outer lease",
		strings.Join(l.keys, ", "))
	return &Error{Kind: ErrHeld, Code: "held", Reason: reason, Detail: detail}
}

// awaitInner admits no more inner leases, and waits for the last turn. A loss ends that early, and
// so does ctx.
func (l *Lease) awaitInner(ctx context.Context) {
	l.state.mu.Lock()
	l.isClosed = true
	isAlone := len(l.inner) == 0
	l.state.mu.Unlock()
	if isAlone {
		return
	}

	last := l.newInner(ctx, &request{keys: l.keys, wait: optionalDuration{unlimited, true}})
	l.state.mu.Lock()
	isQueued := !l.isReleased
	if isQueued {
		last.enqueue()
	}
	l.state.mu.Unlock()

	if isQueued {
		_ = last.awaitTurn(ctx)
		_ = last.Release()
	}
}

// The remaining methods need the mutex of the state.

func (l *Lease) enqueue() {
	l.outer.inner = append(l.outer.inner, l)
	l.outer.admit()
	if l.state.loss != nil {
		l.signalLoss(l.state.loss)
	}
}

// admit gives the turn to the first inner lease, or to all shared ones at the front.
func (l *Lease) admit() {
	for i, inner := range l.inner {
		if i > 0 && !(inner.request.shared && l.inner[0].request.shared) {
			return
		}
		if !inner.hasTurn {
			inner.hasTurn = true
			close(inner.turn)
		}
	}
}

// leave removes a released lease from the tree, with the outer ones that only it has kept there. It
// reports whether no lease is left (invariant: The work stops before the lock moves).
func (l *Lease) leave() (isLast bool) {
	for ; l.isReleased && len(l.inner) == 0; l = l.outer {
		if l.outer == nil {
			return true
		}
		i := slices.Index(l.outer.inner, l)
		l.outer.inner = slices.Delete(l.outer.inner, i, i+1)
		l.outer.admit()
	}
	return false
}
