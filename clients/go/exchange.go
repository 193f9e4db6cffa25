package pawl

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptrace"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

// recentUse is less than a restart of the sidecar takes. A connection that has been idle for no
// longer is reused without a check.
const recentUse = 10 * time.Millisecond

// errStaleConn means that the sidecar had closed an idle connection, so nothing was sent.
var errStaleConn = errors.New("the idle connection was closed")

// An exchange is one request and its response. It adds what a context cannot express: a time limit
// that can be moved, and that does not take a pause of this process for a silent sidecar.
//
// One goroutine at a time may read the response. Any goroutine may call the methods.
type exchange struct {
	response *http.Response
	// ctx belongs to the request. It has none of the caller's values, so the caller's hooks of
	// package httptrace never see a lease id. Canceling it closes the connection, unless the
	// response is complete.
	ctx    context.Context
	cancel context.CancelCauseFunc
	// detach ends the effect of the caller's context.
	detach func() bool

	conn atomic.Pointer[drainableConn]
	// isComplete is set before package http reads the connection for another request.
	isComplete atomic.Bool

	// mu guards the fields below.
	mu       sync.Mutex
	giveUpAt time.Time
	timer    *time.Timer
}

// startExchange sends a request, and reads the head of its response. The exchange fails at giveUpAt
// or when ctx is done. Unless there is an error, the caller must finish it.
func startExchange(
	ctx context.Context, pool *http.Transport, request *http.Request, giveUpAt time.Time,
) (*exchange, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	x := new(exchange)
	x.ctx, x.cancel = context.WithCancelCause(context.Background())
	x.detach = context.AfterFunc(ctx, x.disconnect)
	x.setTimeLimit(giveUpAt)

	isStale := false
	traced := httptrace.WithClientTrace(x.ctx, &httptrace.ClientTrace{
		GotConn:     func(info httptrace.GotConnInfo) { isStale = !x.adopt(info) },
		PutIdleConn: func(error) { x.isComplete.Store(true) },
	})

	var err error
	x.response, err = pool.RoundTrip(request.WithContext(traced))
	if err == nil && x.response.StatusCode == http.StatusSwitchingProtocols {
		// Such a body is the connection itself, on which the context has no effect.
		_ = x.response.Body.Close()
		err = errors.ErrUnsupported
	}
	if err != nil {
		x.finish()
		if isStale {
			return nil, errStaleConn
		}
		return nil, err
	}
	return x, nil
}

// adopt reports whether the request's connection is still open. Right after a pause of this
// process, package http may not have noticed yet that the sidecar has restarted.
func (x *exchange) adopt(info httptrace.GotConnInfo) bool {
	conn := info.Conn.(*drainableConn)
	x.conn.Store(conn)
	if info.IdleTime <= recentUse {
		return true
	}

	select {
	case <-conn.drained():
		return true
	case <-conn.closed:
		return false
	}
}

// drained is like the method of drainableConn. The connection may be drained by package http
// instead of the response's reader, but only after isComplete is set.
func (x *exchange) drained() <-chan struct{} {
	return x.conn.Load().drained()
}

// setTimeLimit replaces the time at which the exchange fails. The zero time means never.
func (x *exchange) setTimeLimit(giveUpAt time.Time) {
	x.mu.Lock()
	defer x.mu.Unlock()

	x.giveUpAt = giveUpAt
	if x.timer != nil {
		x.timer.Stop()
	}
	if !giveUpAt.IsZero() && x.ctx.Err() == nil {
		x.timer = time.AfterFunc(time.Until(giveUpAt), func() { x.expire(giveUpAt) })
	}
}

// expire fails the exchange, unless the data that has arrived ends it or moves its time limit.
func (x *exchange) expire(giveUpAt time.Time) {
	if x.conn.Load() != nil {
		select {
		case <-x.drained():
		case <-x.ctx.Done():
		}
	}

	x.mu.Lock()
	defer x.mu.Unlock()
	if x.giveUpAt.Equal(giveUpAt) {
		x.cancel(os.ErrDeadlineExceeded)
	}
}

// disconnect interrupts a read. Only a response that was read to its end keeps its connection.
func (x *exchange) disconnect() { x.cancel(nil) }

// finish ends the exchange, once nothing more is read from it.
func (x *exchange) finish() {
	x.detach()
	x.disconnect()
	x.setTimeLimit(time.Time{})
}
