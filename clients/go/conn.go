package pawl

import (
	"errors"
	"net"
	"os"
	"sync"
	"time"
)

// longAgo is a read deadline that interrupts a blocked Read.
var longAgo = time.Unix(1, 0)

// A drainableConn can tell when its reader has consumed everything that has arrived. Package http
// has no way to read a response without blocking, which a lease needs before it declares a loss.
type drainableConn struct {
	net.Conn
	closeOnce sync.Once
	// closed is closed together with the connection.
	closed chan struct{}

	// mu guards onDrained and the read deadline, which is longAgo while onDrained is not nil.
	mu        sync.Mutex
	onDrained chan struct{}
}

func newDrainableConn(socket net.Conn) *drainableConn {
	return &drainableConn{Conn: socket, closed: make(chan struct{})}
}

// drained returns a channel that is closed the next time that a Read finds no data.
func (c *drainableConn) drained() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.onDrained == nil {
		c.onDrained = make(chan struct{})
		// This fails only if the connection is closed, which its reader reports.
		_ = c.SetReadDeadline(longAgo)
	}
	return c.onDrained
}

func (c *drainableConn) Read(p []byte) (int, error) {
	for {
		n, err := c.Conn.Read(p)
		if errors.Is(err, os.ErrDeadlineExceeded) {
			n, err = c.drain(p)
		}
		if !errors.Is(err, os.ErrDeadlineExceeded) {
			return n, err
		}
	}
}

// drain reads without blocking. If there is no data, it reports that, and lets reads block again.
func (c *drainableConn) drain(p []byte) (int, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	n, err := readPending(c.Conn, p)
	if !errors.Is(err, os.ErrDeadlineExceeded) {
		return n, err
	}

	if c.onDrained != nil {
		close(c.onDrained)
		c.onDrained = nil
	}
	_ = c.SetReadDeadline(time.Time{})
	return n, err
}

// Write leaves a failure to the reader, which may first find the response of a server that has
// refused a large request without reading all of it.
func (c *drainableConn) Write(p []byte) (int, error) {
	_, _ = c.Conn.Write(p)
	return len(p), nil
}

func (c *drainableConn) Close() error {
	defer c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}
