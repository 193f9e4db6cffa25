package perkey

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// serve starts a server whose key is the query, and returns a function that sends it a request.
func serve(
	t *testing.T, sidecar *pawl.MemorySidecar, wait time.Duration, next http.HandlerFunc,
) func(key string) int {
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(sidecar))
	if err != nil {
		t.Fatal(err)
	}
	keyOf := func(r *http.Request) string { return r.URL.RawQuery }
	server := httptest.NewServer(Handler(locks, keyOf, wait, next))
	t.Cleanup(server.Close)

	return func(key string) int {
		response, err := http.Get(server.URL + "?" + key)
		if err != nil {
			t.Fatal(err)
		}
		response.Body.Close()
		return response.StatusCode
	}
}

func TestKeyIsHeldUntilTheHandlerHasCommitted(t *testing.T) {
	commit := make(chan struct{})
	get := serve(t, new(pawl.MemorySidecar), 0, func(w http.ResponseWriter, _ *http.Request) {
		http.NewResponseController(w).Flush()
		<-commit
	})
	defer close(commit)

	// Each caller disconnects as soon as it has the status.
	got := [...]int{get("a"), get("a"), get("b")}
	if want := [...]int{http.StatusOK, http.StatusConflict, http.StatusOK}; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestKeyIsReleasedAfterEachRequest(t *testing.T) {
	next := func(http.ResponseWriter, *http.Request) {}
	get := serve(t, new(pawl.MemorySidecar), time.Second, next)

	if got := [...]int{get("a"), get("a")}; got != [...]int{http.StatusOK, http.StatusOK} {
		t.Errorf("got %v, want two successes", got)
	}
}

func TestLossCancelsTheRequest(t *testing.T) {
	sidecar := new(pawl.MemorySidecar)
	get := serve(t, sidecar, 0, func(w http.ResponseWriter, r *http.Request) {
		sidecar.Lose("a")
		if errors.Is(context.Cause(r.Context()), pawl.ErrLost) && Lease(r).Check() != nil {
			w.WriteHeader(http.StatusGone)
		}
	})

	if got := get("a"); got != http.StatusGone {
		t.Errorf("got %d, want the handler's response to the loss", got)
	}
}

func TestHandlerDoesNotRunWithoutTheLock(t *testing.T) {
	sidecar := new(pawl.MemorySidecar)
	get := serve(t, sidecar, 0, func(http.ResponseWriter, *http.Request) {
		t.Error("the handler has run")
	})
	sidecar.Fail()

	got := [...]int{get(".."), get("a")}
	if want := [...]int{http.StatusBadRequest, http.StatusServiceUnavailable}; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}
