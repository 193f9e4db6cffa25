package pawl

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"time"
)

const (
	maxIdleConnections = 256
	// idleTimeout frees the connections of an unused client, which the sidecar would keep open.
	idleTimeout = time.Minute
	dialTimeout = 5 * time.Second
)

// A connection to the sidecar serves one exchange at a time.
type connection struct {
	*drainableConn
	// quota is what reader reads from. It bounds the head of a response.
	quota     io.LimitedReader
	reader    *bufio.Reader
	writer    *bufio.Writer
	idleSince time.Time
}

func newConnection(socket net.Conn) *connection {
	c := &connection{drainableConn: &drainableConn{Conn: socket}, writer: bufio.NewWriter(socket)}
	c.quota.R = c.drainableConn
	c.reader = bufio.NewReader(&c.quota)
	return c
}

// isUsable reports whether the sidecar has neither closed an idle connection nor written to it.
func (c *connection) isUsable() bool {
	var next [1]byte
	_, err := readPending(c.Conn, next[:])
	return c.reader.Buffered() == 0 && errors.Is(err, os.ErrDeadlineExceeded)
}

// A connectionPool keeps the idle connections to one sidecar.
//
// It takes the place of http.Transport, which passes every request and response through two
// goroutines of the connection. On the loopback, waking them is a large part of a request.
type connectionPool struct {
	network, address string

	// mu guards the fields below.
	mu sync.Mutex
	// idle has the most recently used connection last.
	idle []*connection
	// expiry is nil unless a call of closeExpired is scheduled.
	expiry *time.Timer
	// isClosed lasts until the next request, because a stream may end just after its release.
	isClosed bool
}

// get returns an idle connection, or else a new one.
func (p *connectionPool) get(ctx context.Context, giveUpAt time.Time) (*connection, error) {
	for conn := p.takeIdle(); conn != nil; conn = p.takeIdle() {
		if conn.isUsable() {
			return conn, nil
		}
		_ = conn.Close()
	}

	dialer := net.Dialer{Timeout: dialTimeout, Deadline: giveUpAt}
	socket, err := dialer.DialContext(ctx, p.network, p.address)
	if err != nil {
		return nil, err
	}
	return newConnection(socket), nil
}

func (p *connectionPool) takeIdle() *connection {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.isClosed = false
	last := len(p.idle) - 1
	if last < 0 {
		return nil
	}
	conn := p.idle[last]
	p.idle = slices.Delete(p.idle, last, last+1)
	return conn
}

// put keeps or closes a connection whose response has been read to its end.
func (p *connectionPool) put(conn *connection) {
	conn.setTimeLimit(time.Time{})

	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isClosed || len(p.idle) >= maxIdleConnections {
		_ = conn.Close()
		return
	}

	conn.idleSince = time.Now()
	p.idle = append(p.idle, conn)
	if p.expiry == nil {
		p.expiry = time.AfterFunc(idleTimeout, p.closeExpired)
	}
}

func (p *connectionPool) closeExpired() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.closeIdleFor(idleTimeout)
	if len(p.idle) > 0 {
		p.expiry = time.AfterFunc(idleTimeout-time.Since(p.idle[0].idleSince), p.closeExpired)
	}
}

func (p *connectionPool) closeIdle() {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.isClosed = true
	p.closeIdleFor(0)
}

// closeIdleFor closes the connections that have been idle for d, and stops the timer.
// It needs p.mu.
func (p *connectionPool) closeIdleFor(d time.Duration) {
	p.idle = slices.DeleteFunc(p.idle, func(conn *connection) bool {
		isExpired := time.Since(conn.idleSince) >= d
		if isExpired {
			_ = conn.Close()
		}
		return isExpired
	})

	if p.expiry != nil {
		p.expiry.Stop()
		p.expiry = nil
	}
}
