package pawl

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

const memoryTTL = 10 * time.Second

type claimState int

const (
	waiting claimState = iota
	leased
	heldByTest
	// ended claims still block their keys until closedUntil.
	ended
)

// A claim is a waiter or a holder in a MemorySidecar, and the stream of its lease. The sidecar's
// mutex guards it. The methods of stream lock that mutex, and the others need it.
type claim struct {
	request
	sidecar *MemorySidecar
	wake    chan struct{}

	// permit is the one that the claim holds or waits for, and keys then has its key.
	permit  *int
	baseKey string

	state claimState
	// hasFailed fails a waiter even if the double has recovered by the time that it wakes up.
	hasFailed   bool
	tokens      map[string]int64
	endsAt      time.Time
	closedUntil time.Time
	lastEvent   leaseEnd

	observer observer
	timer    *time.Timer
}

func (m *MemorySidecar) newClaim(r *request) *claim {
	return &claim{request: *r, sidecar: m, baseKey: r.keys[0], wake: make(chan struct{}, 1)}
}

func (c *claim) follow(to observer) {
	c.sidecar.mu.Lock()
	defer c.sidecar.mu.Unlock()

	c.observer = to
	if c.state == ended {
		to.ended(c.lastEvent)
		return
	}
	c.timer = time.AfterFunc(c.untilRenewal(), c.catchUp)
}

// catchUp renews the lease however late it is called, so that a breakpoint does not end it.
func (c *claim) catchUp() {
	c.sidecar.mu.Lock()
	defer c.sidecar.mu.Unlock()

	switch {
	case c.state == ended:
	case time.Now().Before(c.endsAt):
		c.observer.extended(c.deadline())
		c.timer.Reset(c.untilRenewal())
	default:
		c.end(leaseEnd{"max_hold", "the lease has reached MaxHold"})
	}
}

func (c *claim) release(kind releaseKind, _ time.Time) error {
	m := c.sidecar
	m.mu.Lock()
	defer m.mu.Unlock()

	if c.state == ended {
		return &Error{Kind: ErrLost, Reason: c.lastEvent.reason, Detail: c.lastEvent.detail}
	}
	if kind == releaseMark {
		if m.isFailing {
			return failingError()
		}
		if m.marks == nil {
			m.marks = make(map[jobID]mark)
		}
		m.marks[c.jobID()] = m.marks[c.jobID()].add(&c.request)
	}

	c.end(endReleased)
	return nil
}

func (c *claim) close() {
	c.sidecar.mu.Lock()
	defer c.sidecar.mu.Unlock()
	c.end(endReleased)
}

// selectPermit lets a waiter wait for the lowest permit that is free, or else for permit 0.
func (c *claim) selectPermit() {
	for permit := range *c.permits {
		c.permit, c.keys = &permit, []string{permitKey(c.baseKey, permit)}
		if c.sidecar.findConflict(c) == nil {
			return
		}
	}
	c.permit, c.keys = nil, []string{c.baseKey}
}

func (c *claim) assignTokens() {
	c.tokens = make(map[string]int64, len(c.keys))
	for _, key := range c.keys {
		c.sidecar.lastToken++
		c.tokens[key] = c.sidecar.lastToken
	}
}

func (c *claim) lease() grant {
	now := time.Now()
	c.assignTokens()
	c.state = leased
	c.endsAt = now.Add(cmp.Or(c.maxHold.value, maxDuration))
	c.closedUntil = now.Add(c.minHold.value)

	d := c.deadline()
	return grant{
		tokens:    c.tokens,
		permit:    c.permit,
		ttl:       c.grantedTTL(),
		expiresIn: d.remaining(now),
		deadline:  d,
	}
}

func (c *claim) grantedTTL() time.Duration {
	return max(cmp.Or(c.ttl.value, memoryTTL), c.minHold.value)
}

func (c *claim) deadline() deadline {
	now := time.Now()
	at := now.Add(min(c.grantedTTL(), c.endsAt.Sub(now)))
	return deadline{monotonic: at, wall: at}
}

func (c *claim) untilRenewal() time.Duration {
	return min(c.grantedTTL()/3, time.Until(c.endsAt))
}

// forget ends the claim as a backend does that loses its data, so MinHold does not apply.
func (c *claim) forget() {
	c.closedUntil = time.Time{}
	c.end(leaseEnd{"not_owner", "the test double ended the lease"})
}

func (c *claim) end(lastEvent leaseEnd) {
	if c.state != ended {
		c.state, c.lastEvent = ended, lastEvent
		if c.observer != nil {
			c.timer.Stop()
			c.observer.ended(lastEvent)
		}
	}

	c.sidecar.removeEndedClaims()
	c.sidecar.wakeWaiters()
}

func (c *claim) conflictsWith(other *claim) bool {
	// The claim of Hold has no policy, and applies to all.
	isSamePolicy := c.policy == other.policy || c.policy == "" || other.policy == ""
	sharesKey := slices.ContainsFunc(c.keys, func(key string) bool {
		return slices.Contains(other.keys, key)
	})
	return isSamePolicy && sharesKey && !(c.shared && other.shared)
}

func (c *claim) jobID() jobID {
	return jobID{c.policy, c.keys[0]}
}

func (c *claim) holderOf(key string) *Holder {
	return &Holder{Owner: cmp.Or(c.owner, "memory"), Token: c.tokens[key]}
}

// refusal returns the error of this claim, which blocker keeps from its keys.
func (c *claim) refusal(blocker *claim) *Error {
	keys := strings.Join(blocker.keys, ", ")
	if c.shared && blocker.state == waiting {
		detail := fmt.Sprintf("the key %s is reserved for an earlier waiter", keys)
		return &Error{Kind: ErrHeld, Code: "held", Reason: "reserved", Detail: detail}
	}

	holder := blocker.holderOf(blocker.keys[0])
	reason := "held"
	if blocker.state == ended {
		reason = "min_hold"
	}

	detail := fmt.Sprintf("the key %s is held by %s", keys, holder.Owner)
	return &Error{Kind: ErrHeld, Code: "held", Reason: reason, Detail: detail, Holder: holder}
}
