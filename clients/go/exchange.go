package pawl

import (
	"cmp"
	"context"
	"io"
	"math"
	"net/http"
	"sync"
	"time"
)

// maxHeadSize bounds the headers of another server that has the sidecar's address.
const maxHeadSize = 1 << 20

// An exchange is one request and its response, whose body it reads. Package http writes the request
// and parses the response, in the goroutine of the caller. Nothing is repeated or redirected.
//
// One goroutine at a time may call Read, hasUnread and finish. Any goroutine may call the rest.
type exchange struct {
	pool     *connectionPool
	response *http.Response
	// detach ends the effect of the request's context.
	detach func() bool
	// isComplete is set when the body has been read to its end.
	isComplete bool

	// mu guards conn, which is nil once the connection is closed or may serve another exchange.
	mu   sync.Mutex
	conn *connection
}

// startExchange sends a request, and reads the head of its response. The exchange fails at giveUpAt
// or when ctx is done. Unless there is an error, the caller must finish or disconnect it.
func startExchange(
	ctx context.Context, pool *connectionPool, request *http.Request, giveUpAt time.Time,
) (*exchange, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	conn, err := pool.get(ctx, giveUpAt)
	if err != nil {
		return nil, err
	}
	conn.setTimeLimit(giveUpAt)
	conn.quota.N = maxHeadSize

	x := &exchange{pool: pool, conn: conn}
	x.detach = context.AfterFunc(ctx, x.disconnect)

	// A server may refuse a large request, and close the connection before it has read all of it.
	writeErr := cmp.Or(request.Write(conn.writer), conn.writer.Flush())
	x.response, err = http.ReadResponse(conn.reader, request)
	if err != nil {
		x.finish()
		return nil, cmp.Or(writeErr, err)
	}
	conn.quota.N = math.MaxInt64
	x.isComplete = x.response.Body == http.NoBody

	// An interim response is followed by another one.
	if writeErr != nil || x.response.StatusCode < http.StatusOK {
		x.response.Close = true
	}
	return x, nil
}

func (x *exchange) Read(p []byte) (int, error) {
	n, err := x.response.Body.Read(p)
	if err == io.EOF {
		x.isComplete = true
	}
	return n, err
}

// hasUnread reports whether the end of the body, or more than Read has returned, was received.
func (x *exchange) hasUnread() (hasUnread bool) {
	x.withConn(func(conn *connection) { hasUnread = conn.reader.Buffered() > 0 })
	return hasUnread || x.isComplete
}

// setTimeLimit replaces the time at which the exchange fails. The zero time means never.
func (x *exchange) setTimeLimit(giveUpAt time.Time) {
	x.withConn(func(conn *connection) { conn.setTimeLimit(giveUpAt) })
}

// drained is like the method of drainableConn, but returns nil if the exchange has ended.
func (x *exchange) drained() (drained <-chan struct{}) {
	x.withConn(func(conn *connection) { drained = conn.drained() })
	return drained
}

// disconnect closes the connection, which interrupts a Read. After finish it has no effect.
func (x *exchange) disconnect() {
	if conn := x.takeConn(); conn != nil {
		_ = conn.Close()
	}
}

// finish ends the exchange. Only a response that was read to its end leaves a reusable connection.
func (x *exchange) finish() {
	x.detach()
	if !x.isComplete || x.response.Close {
		x.disconnect()
	} else if conn := x.takeConn(); conn != nil {
		x.pool.put(conn)
	}
}

func (x *exchange) withConn(use func(*connection)) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.conn != nil {
		use(x.conn)
	}
}

func (x *exchange) takeConn() *connection {
	x.mu.Lock()
	defer x.mu.Unlock()
	conn := x.conn
	x.conn = nil
	return conn
}
