// Package perkey is net/http middleware that lets one request for each key run at a time, across
// all replicas.
//
//	accountOf := func(r *http.Request) string { return "account/" + r.PathValue("id") }
//	mux.Handle("POST /accounts/{id}", perkey.Handler(locks, accountOf, 10*time.Second, deposit))
package perkey

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"time"

	pawl "github.com/pawl-dev/pawl/clients/go"
)

// maxBodyBytes limits a request's body, which stays in memory while the request waits for its key.
const maxBodyBytes = 1 << 20

type leaseKey struct{}

// Lease returns the lease of a request. A handler should send its token with each write, or at
// least check it before it commits.
func Lease(r *http.Request) *pawl.Lease {
	lease, _ := r.Context().Value(leaseKey{}).(*pawl.Lease)
	return lease
}

// Handler waits for a request's key, and holds it until next has returned, even if next has already
// responded or the caller has disconnected. A loss cancels the request's context.
//
// It reads the body first, so that a slow upload cannot block the key. A body above 1 MiB gets 413.
//
// Put an [http.TimeoutHandler] around it, not inside, because that returns while next still runs.
func Handler(
	locks *pawl.Client, keyOf func(*http.Request) string, wait time.Duration, next http.Handler,
) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(http.MaxBytesReader(w, r.Body, maxBodyBytes))
		if err != nil {
			status := statusOfBodyError(err)
			http.Error(w, http.StatusText(status), status)
			return
		}
		r.Body = io.NopCloser(bytes.NewReader(body))

		hasStarted := false
		serve := func(ctx context.Context, lease *pawl.Lease) error {
			hasStarted = true
			next.ServeHTTP(w, r.WithContext(context.WithValue(ctx, leaseKey{}, lease)))
			return nil
		}

		err = locks.WithLock(r.Context(), keyOf(r), serve, pawl.Wait(wait))
		if err == nil {
			return
		}
		slog.WarnContext(r.Context(), "the request's lock failed", "path", r.URL.Path, "error", err)
		if !hasStarted {
			status := statusOf(err)
			http.Error(w, http.StatusText(status), status)
		}
	})
}

func statusOfBodyError(err error) int {
	var tooLarge *http.MaxBytesError
	if errors.As(err, &tooLarge) {
		return http.StatusRequestEntityTooLarge
	}
	return http.StatusBadRequest
}

func statusOf(err error) int {
	var details *pawl.Error
	switch {
	case errors.Is(err, pawl.ErrHeld):
		return http.StatusConflict
	case errors.As(err, &details) && details.Code == "invalid_key":
		return http.StatusBadRequest
	case errors.Is(err, pawl.ErrInvalid):
		return http.StatusInternalServerError
	default:
		return http.StatusServiceUnavailable
	}
}
