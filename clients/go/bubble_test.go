package pawl_test

import (
	"cmp"
	"os"
	"os/exec"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// startSidecar returns the URL of a real sidecar, which is killed after the test.
func startSidecar(t *testing.T) string {
	program := cmp.Or(os.Getenv("PAWL_SIDECAR"), "../../target/debug/pawl-sidecar")
	if _, err := os.Stat(program); err != nil && os.Getenv("PAWL_SIDECAR") == "" {
		t.Skip("the sidecar is not built")
	}

	// The path of t.TempDir can be too long for a socket.
	directory, err := os.MkdirTemp("", "pawl")
	must(t, err)
	t.Cleanup(func() { os.RemoveAll(directory) })
	socket := filepath.Join(directory, "pawl.sock")

	sidecar := exec.CommandContext(t.Context(), program,
		"--dev", "--socket", socket, "--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0")
	sidecar.Env = []string{}
	must(t, sidecar.Start())
	t.Cleanup(func() { sidecar.Wait() })

	// A retry would hang in a bubble, whose clock stands still while a connection is open.
	url := "unix:" + socket
	locks, err := pawl.NewClient(pawl.WithURL(url), pawl.WithRetryFor(30*time.Second))
	must(t, err)
	must(t, locks.WithLock(t.Context(), "ready", succeed))
	return url
}

// This follows the README. A connection belongs to the bubble that has opened it.
func TestEachBubbleReachesARealSidecarWithItsOwnClient(t *testing.T) {
	url := startSidecar(t)

	for range 3 {
		synctest.Test(t, func(t *testing.T) {
			locks, err := pawl.NewClient(pawl.WithURL(url))
			must(t, err)
			defer locks.CloseIdleConnections()

			must(t, locks.WithLock(t.Context(), "k", succeed))
			lease, err := locks.Lock(t.Context(), "k")
			must(t, err)
			if _, ok, err := locks.TryLock(t.Context(), "k"); ok || err != nil {
				t.Errorf("got %v and %v for a busy key", ok, err)
			}
			must(t, lease.Check())
			must(t, lease.Release())
		})
	}
}
