// These tests cover what is particular to Go. The conformance suite covers the contract.
package pawl_test

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got the error %v, want %v", got, want)
	}
}

func newMemoryClient(t *testing.T) (*pawl.Client, *pawl.MemorySidecar) {
	sidecar := new(pawl.MemorySidecar)
	quiet := slog.New(slog.DiscardHandler)
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(sidecar), pawl.WithLogger(quiet))
	must(t, err)
	return locks, sidecar
}

func succeed(context.Context, *pawl.Lease) error { return nil }

func TestLeaseContextKeepsValuesButNotCancellation(t *testing.T) {
	type key struct{}
	locks, _ := newMemoryClient(t)
	ctx, cancel := context.WithCancel(context.WithValue(t.Context(), key{}, "value"))

	lease, err := locks.Lock(ctx, "k")
	must(t, err)
	cancel()
	must(t, lease.Context().Err())
	if got := lease.Context().Value(key{}); got != "value" {
		t.Errorf("got the value %v", got)
	}

	must(t, lease.Release())
	wantError(t, context.Cause(lease.Context()), context.Canceled)
}

func TestLossCancelsWorkAndKeepsItsError(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	failure := errors.New("boom")

	err := locks.WithLock(t.Context(), "k", func(ctx context.Context, lease *pawl.Lease) error {
		must(t, sidecar.Lose("k"))
		wantError(t, context.Cause(ctx), pawl.ErrLost)
		wantError(t, context.Cause(lease.Context()), pawl.ErrLost)
		return failure
	})

	wantError(t, err, pawl.ErrLost)
	wantError(t, err, failure)
}

func TestWorkThatReturnsTheLossReportsItOnce(t *testing.T) {
	locks, sidecar := newMemoryClient(t)

	var cause error
	err := locks.WithLock(t.Context(), "k", func(ctx context.Context, _ *pawl.Lease) error {
		must(t, sidecar.Lose("k"))
		cause = context.Cause(ctx)
		return cause
	})

	if err != cause {
		t.Errorf("got %v, want only %v", err, cause)
	}
}

func TestCanceledLeaderKeepsKeyUntilWorkReturns(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	ctx, cancel := context.WithCancel(t.Context())

	err := locks.Lead(ctx, "k", func(ctx context.Context, lease *pawl.Lease) error {
		cancel()
		must(t, lease.Check())
		wantError(t, sidecar.Hold("k"), pawl.ErrHeld)
		return ctx.Err()
	})

	wantError(t, err, context.Canceled)
	must(t, sidecar.Hold("k"))
}

func TestLeadEndsWithTheLossOfAnotherLock(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	err := locks.Lead(ctx, "k", func(ctx context.Context, _ *pawl.Lease) error {
		return locks.WithLock(ctx, "other", func(context.Context, *pawl.Lease) error {
			return sidecar.Lose("other")
		})
	})

	wantError(t, err, pawl.ErrLost)
}

func TestOnceDoesNotMarkWorkThatPanicsOrReleases(t *testing.T) {
	locks, _ := newMemoryClient(t)
	once := func(work pawl.Work) (bool, error) {
		return locks.Once(t.Context(), "k", work, pawl.Occurrence("today"), pawl.Wait(0))
	}

	func() {
		defer func() {
			if recover() == nil {
				t.Error("the panic did not reach the caller")
			}
		}()
		once(func(context.Context, *pawl.Lease) error { panic("boom") })
	}()

	_, err := once(func(_ context.Context, lease *pawl.Lease) error { return lease.Release() })
	wantError(t, err, pawl.ErrLost)

	if ran, err := once(succeed); !ran || err != nil {
		t.Errorf("got %v and %v, want another run", ran, err)
	}
}

func TestOnceDoesNotMarkCanceledWork(t *testing.T) {
	locks, _ := newMemoryClient(t)
	job := []pawl.Option{pawl.Occurrence("today"), pawl.Wait(0)}
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()

	_, err := locks.Once(ctx, "k", func(ctx context.Context, _ *pawl.Lease) error {
		cancel()
		<-ctx.Done()
		return nil
	}, job...)
	wantError(t, err, context.Canceled)

	if ran, err := locks.Once(t.Context(), "k", succeed, job...); !ran || err != nil {
		t.Errorf("got %v and %v, want another run", ran, err)
	}
}

func TestContextDeadlineEndsWait(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	must(t, sidecar.Hold("k"))
	ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()

	_, err := locks.Lock(ctx, "k")
	wantError(t, err, context.DeadlineExceeded)
}

func TestTryLockReportsWhetherItAcquired(t *testing.T) {
	locks, _ := newMemoryClient(t)

	lease, ok, err := locks.TryLockAll(t.Context(), []string{"b", "a", "b"})
	if !ok || err != nil {
		t.Fatalf("got %v and %v for free keys", ok, err)
	}
	defer lease.Release()
	if tokens := lease.Tokens(); len(tokens) != 2 || lease.Token() != tokens["b"] {
		t.Errorf("got the token %d of %v, want that of b", lease.Token(), tokens)
	}

	if _, ok, err := locks.TryLock(t.Context(), "a"); ok || err != nil {
		t.Errorf("got %v and %v for a busy key", ok, err)
	}
}

func TestTokenIsThatOfThePermit(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	must(t, sidecar.Hold("k"))

	lease, err := locks.Lock(t.Context(), "k", pawl.Permits(2))
	must(t, err)
	defer lease.Release()
	if token := lease.Token(); token == 0 || token != lease.Tokens()["k~1"] {
		t.Errorf("got the token %d of %v, want that of k~1", token, lease.Tokens())
	}
}

func TestInvalidArguments(t *testing.T) {
	locks, _ := newMemoryClient(t)
	ctx := t.Context()

	_, _, err := locks.TryLock(ctx, "k", pawl.Wait(time.Second))
	wantError(t, err, pawl.ErrInvalid)
	wantError(t, locks.Lead(ctx, "k", succeed, pawl.Shared()), pawl.ErrInvalid)
	wantError(t, locks.WithLock(ctx, "k", succeed, pawl.Occurrence("today")), pawl.ErrInvalid)
	wantError(t, locks.WithLock(ctx, "k", succeed, pawl.RenewByClient()), pawl.ErrInvalid)

	// Package json would replace the invalid bytes, so that different names became the same.
	_, err = locks.LockAll(ctx, []string{"a", "\xff"})
	wantError(t, err, pawl.ErrInvalid)
	_, err = locks.Once(ctx, "k", succeed, pawl.Occurrence("\xff"))
	wantError(t, err, pawl.ErrInvalid)

	_, err = pawl.NewClient(pawl.WithRetryFor(-time.Second))
	wantError(t, err, pawl.ErrInvalid)
	_, err = pawl.NewClient(pawl.WithURL("http://localhost:99999"))
	wantError(t, err, pawl.ErrInvalid)
}

func TestResetForgetsEverything(t *testing.T) {
	locks, sidecar := newMemoryClient(t)
	job := []pawl.Option{pawl.Occurrence("today"), pawl.Wait(0)}

	lease, err := locks.Lock(t.Context(), "leased")
	must(t, err)
	must(t, locks.WithLock(t.Context(), "closed", succeed, pawl.MinHold(time.Hour)))
	_, err = locks.Once(t.Context(), "done", succeed, job...)
	must(t, err)
	must(t, sidecar.Hold("held"))
	sidecar.Fail()

	sidecar.Reset()

	wantError(t, lease.Release(), pawl.ErrLost)
	for _, key := range []string{"leased", "closed", "done", "held"} {
		if ran, err := locks.Once(t.Context(), key, succeed, job...); !ran || err != nil {
			t.Errorf("got %v and %v for the key %s, want a run", ran, err, key)
		}
	}
}
