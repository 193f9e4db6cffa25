package pawl

import (
	"math"
	"slices"
	"time"
	"unicode/utf8"
)

const (
	// maxDuration is the longest duration that the API can express.
	maxDuration = 99_999 * time.Hour
	// unlimited is the wait that never ends.
	unlimited time.Duration = math.MaxInt64
)

// An Option configures one operation. It applies to all of them unless it says otherwise. An option
// that does not apply is [ErrInvalid], as is a negative duration. Durations are rounded up to
// milliseconds.
type Option func(*request) error

// Policy selects the policy of the key. The default is the client's policy.
func Policy(name string) Option {
	return func(r *request) error {
		if name != "" {
			r.policy = name
		}
		return nil
	}
}

// Owner sets the name that other callers see. The default is the name of the pod.
func Owner(name string) Option {
	return func(r *request) error {
		r.owner = name
		return nil
	}
}

// TTL sets how long the lease lasts if the sidecar cannot renew it. The policy has the default.
func TTL(d time.Duration) Option {
	return func(r *request) error { return r.ttl.set("TTL", d) }
}

// MaxHold limits the lease's whole life. The policy has the default.
func MaxHold(d time.Duration) Option {
	return func(r *request) error { return r.maxHold.set("MaxHold", d) }
}

// MinHold sets how long after the grant nobody else gets the key, even after a release.
func MinHold(d time.Duration) Option {
	return func(r *request) error { return r.minHold.set("MinHold", d) }
}

// Margin sets how long before its deadline the lease is reported as lost, which is the time that
// the work has to stop. It is at most half of the ttl, and by default a tenth.
func Margin(d time.Duration) Option {
	return func(r *request) error { return r.margin.set("Margin", d) }
}

// Wait limits how long Lock and Once wait for a busy key before they fail with [ErrHeld]. With 0
// they do not wait. By default, only the context ends the wait.
//
// Unlike a deadline of the context, it reports the holder, and does not limit the work.
func Wait(d time.Duration) Option {
	return onlyFor("Wait", []operation{opLock, opOnce}, func(r *request) error {
		if d > maxDuration {
			r.wait = optionalDuration{unlimited, true}
			return nil
		}
		return r.wait.set("Wait", d)
	})
}

// Timeout limits the whole call of TryLock. Within it, the try waits out an outage, a queued writer
// and a dead holder, but never a live holder. It then fails with [ErrUnavailable] or [ErrHeld].
//
// With 0, the try sends one request, and waits only for its response.
func Timeout(d time.Duration) Option {
	return onlyFor("Timeout", []operation{opTryLock}, func(r *request) error {
		return r.timeout.set("Timeout", d)
	})
}

// Shared lets Lock and TryLock hold the key together with other shared leases.
func Shared() Option {
	return onlyFor("Shared", []operation{opLock, opTryLock}, func(r *request) error {
		r.shared = true
		return nil
	})
}

// Reentrant lets Lock and TryLock share a lease of the same key, if their context comes from that
// lease's work or from its [Lease.Context]. Without such a lease, it has no effect.
//
// The new lease has the token and the loss of the outer one, whose times apply. The key is free
// when both have been released. Goroutines that share one outer lease still exclude each other,
// unless they are [Shared]. An exclusive lease inside a shared one is [ErrInvalid], and so is this
// option together with [Permits].
func Reentrant() Option {
	return onlyFor("Reentrant", []operation{opLock, opTryLock}, func(r *request) error {
		r.reentrant = true
		return nil
	})
}

// Permits lets up to n callers of Lock, TryLock and Lead hold the key at once, where n is from 1 to
// 64. Each gets its own [Lease.Permit]. It needs a single key, and excludes [Shared].
func Permits(n int) Option {
	return onlyFor("Permits", []operation{opLock, opTryLock, opLead}, func(r *request) error {
		r.permits = &n
		return nil
	})
}

// RenewByClient lets a goroutine of this process renew the leases of Lead, instead of the sidecar.
// A leader whose process is stopped then loses its key after one ttl, but one whose work merely
// hangs does not. A late or failed renewal is no loss before the deadline.
//
// A leader that wakes up may work beside its successor until its next [Lease.Check], so the work
// needs [Lease.Token].
func RenewByClient() Option {
	return onlyFor("RenewByClient", []operation{opLead}, func(r *request) error {
		r.renewByClient = true
		return nil
	})
}

// Occurrence names the run of Once, for example with a date. All replicas must use the same name
// for the same run, so they need the same time zone. Leave it out if the key itself names a single
// run, as the id of a message does.
//
// A key remembers only its last 256 occurrences, so a tenant or a message belongs in the key.
func Occurrence(name string) Option {
	return onlyFor("Occurrence", []operation{opOnce}, func(r *request) error {
		if name == "" || !utf8.ValidString(name) {
			return invalid("invalid_field", "Occurrence must be non-empty UTF-8, but is %q", name)
		}
		r.occurrence = name
		return nil
	})
}

// Keep sets how long a successful run of Once counts as done, while it is among the last 256
// occurrences of its key. With an [Occurrence], it is at most 400 days, and the default is a
// century, so set it if your keys are ever new. Without one, it is required, and at most 30 days.
func Keep(d time.Duration) Option {
	return onlyFor("Keep", []operation{opOnce}, func(r *request) error {
		return r.keep.set("Keep", d)
	})
}

// SkipIfHeld lets Once fail with [ErrHeld] as soon as another caller is running the job.
func SkipIfHeld() Option {
	return onlyFor("SkipIfHeld", []operation{opOnce}, func(r *request) error {
		r.skipIfHeld = true
		return nil
	})
}

func onlyFor(name string, operations []operation, option Option) Option {
	return func(r *request) error {
		if !slices.Contains(operations, r.op) {
			return invalid("invalid_field", "%s does not apply to %s, only to %v",
				name, r.op, operations)
		}
		return option(r)
	}
}

type operation string

const (
	opLock    operation = "Lock"
	opTryLock operation = "TryLock"
	opOnce    operation = "Once"
	opLead    operation = "Lead"
	opHolder  operation = "Holder"
)

// A request is a validated acquire.
type request struct {
	op         operation
	policy     string
	keys       []string
	owner      string
	occurrence string
	shared     bool
	reentrant  bool
	skipIfHeld bool
	permits    *int
	// renewByClient has no effect in the test double.
	renewByClient bool
	// sidecar is the identity of the transport.
	sidecar any
	// policyWatch spans all campaigns of a Lead, which reuses its request.
	policyWatch policyWatch

	wait, timeout, ttl, maxHold, minHold, margin, keep optionalDuration
}

// newRequest validates what the sidecar cannot validate, because it would not reach it intact.
func (c *Client) newRequest(op operation, keys []string, options []Option) (*request, error) {
	r := &request{op: op, policy: c.policy, sidecar: c.transport.identity()}
	r.wait.isSet = op == opTryLock

	if len(keys) == 0 {
		return nil, invalid("invalid_key", "the list of keys is empty; pass at least one key")
	}
	for _, key := range keys {
		if !utf8.ValidString(key) {
			return nil, invalid("invalid_key", "the key %q is not valid UTF-8", key)
		}
		if !slices.Contains(r.keys, key) {
			r.keys = append(r.keys, key)
		}
	}

	for _, option := range options {
		if err := option(r); err != nil {
			return nil, err
		}
	}
	if r.reentrant && r.permits != nil {
		return nil, invalid("invalid_field", "Reentrant excludes Permits; remove one of them")
	}
	if !r.wait.isSet && !r.skipIfHeld {
		r.wait = optionalDuration{unlimited, true}
	}
	return r, nil
}

// An optionalDuration is a whole number of milliseconds, for which 0 is not the same as unset.
type optionalDuration struct {
	value time.Duration
	isSet bool
}

func (o *optionalDuration) set(name string, d time.Duration) error {
	if d < 0 || d > maxDuration {
		return invalid("invalid_field", "%s must be from 0 to %v, but is %v", name, maxDuration, d)
	}
	*o = optionalDuration{roundUp(d), true}
	return nil
}

func roundUp(d time.Duration) time.Duration {
	return (d + time.Millisecond - 1).Truncate(time.Millisecond)
}
