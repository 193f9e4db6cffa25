package pawl_test

import (
	"context"
	"sync"
	"testing"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// The race detector finds any two calls that overlap, whether they share the outer lease or come
// after its release.
func TestGoroutinesExcludeEachOtherWhileTheirOuterLeaseEnds(t *testing.T) {
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(new(pawl.MemorySidecar)))
	must(t, err)

	const rounds, goroutines = 200, 8
	count := 0
	increment := func(context.Context, *pawl.Lease) error { count++; return nil }

	for range rounds {
		var group sync.WaitGroup
		must(t, locks.WithLock(t.Context(), "k", func(ctx context.Context, _ *pawl.Lease) error {
			for range goroutines {
				group.Go(func() {
					err := locks.WithLock(context.WithoutCancel(ctx), "k", increment, pawl.Reentrant())
					if err != nil {
						t.Error(err)
					}
				})
			}
			return nil
		}, pawl.Wait(0)))
		group.Wait()
	}

	if count != rounds*goroutines {
		t.Errorf("got %d increments, want %d", count, rounds*goroutines)
	}
}
