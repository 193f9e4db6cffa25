package pawl

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"time"
)

const (
	defaultURL      = "http://127.0.0.1:4600"
	defaultRetryFor = 10 * time.Second
	// onlyPolicy stands for the sidecar's only policy.
	onlyPolicy = "-"
)

// A Client acquires locks through the sidecar. It is safe for concurrent use, and keeps idle
// connections, so create one with [NewClient] and use it everywhere.
type Client struct {
	transport transport
	policy    string
	retryFor  time.Duration
	logger    *slog.Logger
}

// A ClientOption configures a [Client]. It takes precedence over the environment.
type ClientOption func(*settings)

type settings struct {
	url, policy, tokenFile string
	retryFor               optionalDuration
	logger                 *slog.Logger
	double                 *MemorySidecar
}

// WithURL sets the sidecar's address: "http://HOST:PORT", "unix:/PATH", or "memory:" for
// [SharedMemorySidecar]. The default is PAWL_URL, or else port 4600 of this host.
func WithURL(url string) ClientOption {
	return func(s *settings) { s.url = url }
}

// WithPolicy sets the policy of calls that name none. The default is PAWL_POLICY, or else the
// sidecar's only policy.
func WithPolicy(name string) ClientOption {
	return func(s *settings) { s.policy = name }
}

// WithTokenFile sets the file with the bearer token, which is read for each request. The default
// is PAWL_TOKEN_FILE, or else none.
func WithTokenFile(path string) ClientOption {
	return func(s *settings) { s.tokenFile = path }
}

// WithRetryFor sets how long an acquire is retried while it fails with [ErrUnavailable], even if
// its [Wait] is shorter. The default is 10 s, or 0 with a [MemorySidecar]. It does not apply to
// [Client.TryLock]. After the wait, a recovery pause that outlasts this time is not retried, except
// with [SkipIfHeld].
func WithRetryFor(d time.Duration) ClientOption {
	return func(s *settings) { s.retryFor = optionalDuration{d, true} }
}

// WithLogger sets the logger for outages, retries and campaigns. The default is [slog.Default].
func WithLogger(logger *slog.Logger) ClientOption {
	return func(s *settings) { s.logger = logger }
}

// WithMemorySidecar makes the client use a test double instead of any URL.
func WithMemorySidecar(sidecar *MemorySidecar) ClientOption {
	return func(s *settings) { s.double = sidecar }
}

// NewClient reads the settings, and fails with [ErrInvalid] if one is wrong. It does not connect,
// so the sidecar need not be running yet.
func NewClient(options ...ClientOption) (*Client, error) {
	var s settings
	for _, option := range options {
		option(&s)
	}
	if s.retryFor.value < 0 {
		return nil, invalid("invalid_field", "WithRetryFor must not be negative, but is %v",
			s.retryFor.value)
	}

	client := &Client{
		policy:   cmp.Or(s.policy, os.Getenv("PAWL_POLICY"), onlyPolicy),
		retryFor: s.retryFor.value,
		logger:   s.logger,
	}

	url := cmp.Or(strings.TrimSpace(s.url), strings.TrimSpace(os.Getenv("PAWL_URL")), defaultURL)
	switch {
	case s.double != nil:
		client.transport = s.double
	case url == "memory:":
		client.transport = SharedMemorySidecar()
	default:
		transport, err := newHTTPTransport(url, cmp.Or(s.tokenFile, os.Getenv("PAWL_TOKEN_FILE")))
		if err != nil {
			return nil, err
		}
		client.transport = transport
		if !s.retryFor.isSet {
			client.retryFor = defaultRetryFor
		}
	}
	return client, nil
}

// CloseIdleConnections closes the connections that no lease uses. The client remains usable.
func (c *Client) CloseIdleConnections() {
	c.transport.closeIdleConnections()
}

// Work is a function that runs under a lease. Its context is canceled when the lease is lost, and
// when the operation's context is. The lease is released when the function returns or panics, so it
// must wait for the goroutines that it has started.
type Work func(ctx context.Context, lease *Lease) error

// Lock waits for a key, and returns its lease, which the caller must release. It fails with
// [ErrHeld] if the key is still busy after [Wait].
//
// The context ends the wait, but has no effect after the grant. Use [Lease.Context] for the work.
func (c *Client) Lock(ctx context.Context, key string, options ...Option) (*Lease, error) {
	return c.LockAll(ctx, []string{key}, options...)
}

// LockAll is like [Client.Lock] for up to 64 keys, which are acquired all or none.
func (c *Client) LockAll(ctx context.Context, keys []string, options ...Option) (*Lease, error) {
	return c.acquire(ctx, opLock, keys, options)
}

// WithLock acquires a key as [Client.Lock] does, runs work, and releases the key. It returns the
// work's error. If the lease was lost before the work ended, the error also matches [ErrLost].
//
// Canceling ctx, as net/http does when a caller disconnects, also cancels the work. The key is then
// released while a commit may still land, so the database must compare [Lease.Token], as in
// docs/fencing.md. Passing [context.WithoutCancel] of ctx to WithLock helps against a disconnect,
// but not against a timeout or a broken connection. Never apply it to the work's context, because
// that would hide a loss.
func (c *Client) WithLock(ctx context.Context, key string, work Work, options ...Option) error {
	lease, err := c.Lock(ctx, key, options...)
	if err != nil {
		return err
	}
	return lease.run(ctx, work)
}

// TryLock is like [Client.Lock], but reports false instead of waiting if somebody holds the key.
//
// It fails at once with [ErrUnavailable] during an outage or a recovery pause, and with [ErrHeld]
// if it is [Shared] and a writer is queued. If the holder seems to have died, it waits for up to
// two ttls plus the lock delay, and then fails with [ErrHeld]. [Timeout] changes these waits.
func (c *Client) TryLock(
	ctx context.Context, key string, options ...Option,
) (lease *Lease, ok bool, err error) {
	return c.TryLockAll(ctx, []string{key}, options...)
}

// TryLockAll is like [Client.TryLock] for up to 64 keys, which are acquired all or none.
func (c *Client) TryLockAll(
	ctx context.Context, keys []string, options ...Option,
) (lease *Lease, ok bool, err error) {
	lease, err = c.acquire(ctx, opTryLock, keys, options)
	if refusal := asKind(err, ErrHeld); refusal != nil && refusal.allowsSkip() {
		return nil, false, nil
	}
	return lease, err == nil, err
}

// Once runs work under the lock, unless this [Occurrence] of the job is already done, and reports
// whether it called the work. It waits for another caller's run, and takes over if that run fails.
//
// The run is marked as done only if the work returns nil while the lease is held and ctx is not
// done. Work that stops early for another reason must return an error. If the process dies between
// the work and the mark, the work runs again. The mark waits for [Reentrant] leases of the work.
//
// The errors are those of [Client.WithLock], and [ErrUnavailable] with the code "not_marked" if the
// work succeeded but its mark is not confirmed. If the work returns nil after ctx is done, the
// error matches ctx.Err(). After 256 runs of a key without [Keep] within 15 minutes, another such
// run is refused for a day. That is [ErrInvalid], with the code "too_many_occurrences".
func (c *Client) Once(
	ctx context.Context, key string, work Work, options ...Option,
) (ran bool, err error) {
	lease, err := c.acquire(ctx, opOnce, []string{key}, options)
	if errors.Is(err, errAlreadyDone) {
		return false, nil
	}
	if err != nil {
		return false, err
	}

	return true, lease.run(ctx, func(workCtx context.Context, lease *Lease) error {
		if err := work(workCtx, lease); err != nil {
			return err
		}

		lease.awaitInner(ctx)

		// The work may have returned early because of the cancellation.
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("pawl: the run was not marked as done, and may run again: %w", err)
		}
		return lease.releaseAsDone()
	})
}

// Holder asks who holds a key, and returns nil if nobody does. The result is only a hint, for
// example for a follower that looks for its leader, because the key can move at any time.
//
// During a recovery pause, the server may have forgotten the holder. If it knows none, Holder fails
// with [ErrUnavailable], whose [Error] has the reason "recovering" and the time that is left.
//
// Of the options, it uses only [Policy]. It sends one request, which times out after 10 s.
func (c *Client) Holder(ctx context.Context, key string, options ...Option) (*Holder, error) {
	r, err := c.newRequest(opHolder, []string{key}, options)
	if err != nil {
		return nil, err
	}
	return c.transport.holder(ctx, r.policy, key)
}

func (c *Client) log() *slog.Logger {
	return cmp.Or(c.logger, slog.Default())
}
