package perkey

import (
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// newHandler returns the middleware around next. A request's key is its query.
func newHandler(
	t *testing.T, sidecar *pawl.MemorySidecar, wait time.Duration, next http.HandlerFunc,
) http.Handler {
	locks, err := pawl.NewClient(pawl.WithMemorySidecar(sidecar))
	if err != nil {
		t.Fatal(err)
	}
	keyOf := func(r *http.Request) string { return r.URL.RawQuery }
	return Handler(locks, keyOf, wait, next)
}

// serve starts a server, and returns a function that sends it a request.
func serve(
	t *testing.T, sidecar *pawl.MemorySidecar, wait time.Duration, next http.HandlerFunc,
) func(key string) int {
	server := httptest.NewServer(newHandler(t, sidecar, wait, next))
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

func echo(w http.ResponseWriter, r *http.Request) {
	io.Copy(w, r.Body)
}

// post calls a handler with a body for the key "a".
func post(handler http.Handler, body io.Reader) *httptest.ResponseRecorder {
	response := httptest.NewRecorder()
	handler.ServeHTTP(response, httptest.NewRequest(http.MethodPost, "/?a", body))
	return response
}

func TestSlowUploadDoesNotBlockItsKey(t *testing.T) {
	handler := newHandler(t, new(pawl.MemorySidecar), 0, echo)
	body, upload := io.Pipe()
	slow := make(chan *httptest.ResponseRecorder)
	go func() { slow <- post(handler, body) }()

	// A write to the pipe returns when the server has read it.
	io.WriteString(upload, "first half, ")
	if got := post(handler, nil).Code; got != http.StatusOK {
		t.Errorf("got %d during the upload, want a success", got)
	}

	io.WriteString(upload, "second half")
	upload.Close()
	if got := (<-slow).Body.String(); got != "first half, second half" {
		t.Errorf("the handler has read %q, want the whole body", got)
	}
}

func TestBodyAboveTheLimitIsRefused(t *testing.T) {
	handler := newHandler(t, new(pawl.MemorySidecar), 0, echo)
	postBytes := func(size int) int {
		return post(handler, strings.NewReader(strings.Repeat("x", size))).Code
	}

	got := [...]int{postBytes(1 << 20), postBytes(1<<20 + 1)}
	if want := [...]int{http.StatusOK, http.StatusRequestEntityTooLarge}; got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}
