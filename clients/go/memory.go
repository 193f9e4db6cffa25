package pawl

import (
	"cmp"
	"context"
	"log/slog"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
)

// The limits of every sidecar, whatever its policies.
const (
	maxKeyBytes              = 253
	maxKeys                  = 64
	maxPermits               = 64
	maxOccurrenceBytes       = 128
	minTTL                   = 100 * time.Millisecond
	maxKeep                  = 400 * 24 * time.Hour
	maxKeepWithoutOccurrence = 30 * 24 * time.Hour
)

// defaultPolicy is the policy of a call that names none, as with `pawl-sidecar --dev`.
const defaultPolicy = "default"

var sharedMemorySidecar MemorySidecar

// A MemorySidecar is a test double that grants locks within this process. Pass it to
// [WithMemorySidecar]. The zero value is ready to use, and it is safe for concurrent use.
//
// It supports all operations and options, but enforces no limits of a policy, and only [MaxHold]
// makes a lease expire. It does not exclude other processes, so it is never safe in production.
//
// Each policy has its own keys and marks, and a call that names none uses the policy "default".
// The double's methods apply to a key in every policy. One that would have no effect fails, so that
// a test cannot pass by accident.
//
// It grants the lowest free permit. To its methods, each permit is a key: "k", "k~1", and so on.
type MemorySidecar struct {
	mu sync.Mutex
	// claims is in the order of arrival.
	claims    []*claim
	marks     map[jobID]mark
	lastToken int64
	isFailing bool
}

// SharedMemorySidecar returns the double of all clients in this process whose URL is "memory:".
func SharedMemorySidecar() *MemorySidecar { return &sharedMemorySidecar }

// Hold lets another owner hold a key until [MemorySidecar.Free]. It fails with [ErrHeld] if the key
// is busy.
func (m *MemorySidecar) Hold(key string) error {
	if err := checkKey(key); err != nil {
		return err
	}
	c := m.newClaim(&request{keys: []string{key}, owner: "another-owner"})

	m.mu.Lock()
	defer m.mu.Unlock()
	if blocker := m.findBlocker(c); blocker != nil {
		return c.refusal(blocker)
	}
	c.assignTokens()
	c.state = heldByTest
	m.claims = append(m.claims, c)
	return nil
}

// Free ends a [MemorySidecar.Hold]. It fails with [ErrInvalid] if there is none.
func (m *MemorySidecar) Free(key string) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	holds := m.findClaims(heldByTest, key)
	if len(holds) == 0 {
		return invalid("not_held", "cannot free %q, because Hold was not called for it", key)
	}
	holds[0].end(endReleased)
	return nil
}

// Lose ends the application's leases of a key with the reason "not_owner", as a backend does that
// forgets the lock. Their contexts are canceled when it returns. It fails with [ErrInvalid] if the
// application does not hold the key.
func (m *MemorySidecar) Lose(key string) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	leases := m.findClaims(leased, key)
	if len(leases) == 0 {
		return invalid("not_held", "cannot lose %q, because no lease holds it", key)
	}
	for _, c := range leases {
		c.forget()
	}
	return nil
}

// Fail lets acquires, waiters and marks fail with [ErrUnavailable] until [MemorySidecar.Recover].
// Leases stay valid.
func (m *MemorySidecar) Fail() {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.isFailing = true
	for _, c := range m.claims {
		if c.state == waiting {
			c.hasFailed = true
		}
	}
	m.wakeWaiters()
}

// Recover ends the effect of [MemorySidecar.Fail].
func (m *MemorySidecar) Recover() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.isFailing = false
}

// Reset loses all leases, and forgets all holds, marks and failures. Call it between tests that use
// [SharedMemorySidecar]. If a test leaves a lease in a [testing/synctest] bubble, call it inside
// that bubble, because Go lets nobody else cancel the lease's context.
func (m *MemorySidecar) Reset() {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, c := range slices.Clone(m.claims) {
		if c.state != waiting {
			c.forget()
		}
	}
	m.marks, m.isFailing = nil, false
}

func (m *MemorySidecar) identity() any { return m }

func (m *MemorySidecar) closeIdleConnections() {}

func (m *MemorySidecar) acquire(
	ctx context.Context, r *request, _ *slog.Logger,
) (stream, grant, error) {
	if err := checkRequest(r); err != nil {
		return nil, grant{}, err
	}

	c := m.newClaim(r)
	c.policy = resolvePolicy(c.policy)

	m.mu.Lock()
	defer m.mu.Unlock()
	m.claims = append(m.claims, c)

	if err := m.waitForTurn(ctx, c); err != nil {
		c.end(endReleased)
		return nil, grant{}, err
	}
	// A waiter that skips if the key is held may have looked before this grant.
	defer m.wakeWaiters()
	return c, c.lease(), nil
}

func (m *MemorySidecar) holder(_ context.Context, policy, key string) (*Holder, error) {
	if err := checkKey(key); err != nil {
		return nil, err
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range slices.Concat(m.findClaims(leased, key), m.findClaims(heldByTest, key)) {
		if c.state == heldByTest || c.policy == resolvePolicy(policy) {
			return c.holderOf(key), nil
		}
	}
	return nil, nil
}

// The remaining methods need m.mu.

// waitForTurn returns nil when nothing blocks the claim. It unlocks m.mu while it waits.
func (m *MemorySidecar) waitForTurn(ctx context.Context, c *claim) error {
	startedAt := time.Now()

	for ctx.Err() == nil {
		if m.isFailing || c.hasFailed {
			return failingError()
		}
		if c.op == opOnce {
			if err := m.marks[c.jobID()].refusal(&c.request); err != nil {
				return err
			}
		}
		blocker := m.findBlocker(c)
		if blocker == nil {
			return nil
		}

		refusal := c.refusal(blocker)
		timeout := c.wait.value - time.Since(startedAt)
		if timeout <= 0 || c.skipIfHeld && refusal.allowsSkip() {
			return refusal
		}
		// Not only the blocker matters, because any permit may become free first.
		for _, other := range m.claims {
			if other.state == ended {
				timeout = min(timeout, time.Until(other.closedUntil))
			}
		}

		m.mu.Unlock()
		timer := time.NewTimer(timeout)
		select {
		case <-c.wake:
		case <-timer.C:
		case <-ctx.Done():
		}
		timer.Stop()
		m.mu.Lock()
	}
	return ctx.Err()
}

// findBlocker brings the claims up to date, and returns the one that keeps c from its keys.
func (m *MemorySidecar) findBlocker(c *claim) *claim {
	m.removeEndedClaims()
	for _, other := range m.claims {
		if other.state == waiting && other.permits != nil {
			other.selectPermit()
		}
	}
	return m.findConflict(c)
}

// findConflict returns a claim that has a key of c, or else one that is ahead in its queue.
func (m *MemorySidecar) findConflict(c *claim) *claim {
	var waiter *claim
	isAhead := true
	for _, other := range m.claims {
		switch {
		case other == c:
			isAhead = false
		case !c.conflictsWith(other):
		case other.state != waiting:
			return other
		case isAhead && waiter == nil:
			waiter = other
		}
	}
	return waiter
}

func (m *MemorySidecar) findClaims(state claimState, key string) []*claim {
	return slices.DeleteFunc(slices.Clone(m.claims), func(c *claim) bool {
		return c.state != state || !slices.Contains(c.keys, key)
	})
}

func (m *MemorySidecar) removeEndedClaims() {
	m.claims = slices.DeleteFunc(m.claims, func(c *claim) bool {
		return c.state == ended && !time.Now().Before(c.closedUntil)
	})
}

func (m *MemorySidecar) wakeWaiters() {
	for _, c := range m.claims {
		// Any other claim may have outlived its synctest bubble, whose channels must not be used.
		if c.state != waiting {
			continue
		}
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
}

func resolvePolicy(name string) string {
	if name == onlyPolicy {
		return defaultPolicy
	}
	return name
}

// checkRequest refuses what every sidecar refuses, so that an application's tests find it.
func checkRequest(r *request) error {
	for _, key := range r.keys {
		if err := checkKey(key); err != nil {
			return err
		}
	}

	switch {
	case len(r.keys) > maxKeys:
		return invalid("invalid_field", "a lease can have at most %d keys, but got %d",
			maxKeys, len(r.keys))
	case r.shared && r.minHold.isSet:
		return invalid("invalid_field",
			"MinHold requires an exclusive lease; remove either it or Shared")
	case len(r.occurrence) > maxOccurrenceBytes:
		return invalid("invalid_field", "Occurrence has more than %d bytes; use a shorter name",
			maxOccurrenceBytes)
	case r.op == opOnce && r.occurrence == "" && !r.keep.isSet:
		return invalid("invalid_field", "Keep is required if no Occurrence is given")
	}

	keepLimit := maxKeep
	if r.occurrence == "" {
		keepLimit = maxKeepWithoutOccurrence
	}
	return cmp.Or(
		checkRange("TTL", r.ttl, minTTL, maxDuration),
		checkRange("MaxHold", r.maxHold, minTTL, maxDuration),
		checkRange("Keep", r.keep, time.Millisecond, keepLimit),
		checkPermits(r),
	)
}

func checkPermits(r *request) error {
	switch {
	case r.permits == nil:
		return nil
	case *r.permits < 1 || *r.permits > maxPermits:
		return invalid("invalid_field", "Permits must be from 1 to %d, but is %d",
			maxPermits, *r.permits)
	case r.shared || len(r.keys) > 1:
		return invalid("invalid_field", "Permits requires an exclusive lease on a single key")
	case *r.permits == 1:
		return nil
	default:
		// The gate, for which the sidecar's waiters queue, has a longer key than any permit.
		return checkKey(r.keys[0] + "~q" + strconv.Itoa(*r.permits))
	}
}

func permitKey(key string, permit int) string {
	if permit == 0 {
		return key
	}
	return key + "~" + strconv.Itoa(permit)
}

func checkRange(name string, d optionalDuration, low, high time.Duration) error {
	if d.isSet && (d.value < low || d.value > high) {
		return invalid("invalid_field", "%s must be from %v to %v, but is %v",
			name, low, high, d.value)
	}
	return nil
}

func checkKey(key string) error {
	isDots := func(segment string) bool { return segment == "." || segment == ".." }

	if key == "" || len(key) > maxKeyBytes || strings.ContainsFunc(key, unicode.IsControl) ||
		slices.ContainsFunc(strings.Split(key, "/"), isDots) {
		return invalid("invalid_key", "the key %q is invalid: a key must have 1 to %d bytes, "+
			"no control characters, and no . or .. segment", key, maxKeyBytes)
	}
	return nil
}

func failingError() error {
	return unavailable("backend_unavailable",
		"simulated outage in the test double; call Recover to end it")
}
