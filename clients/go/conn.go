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

// errDrained means that there is no data yet, and that there is time to wait for it.
var errDrained = errors.New("drained")

// A drainableConn can tell when its reader has consumed everything that has arrived. Package http
// has no way to read a response without blocking, which a lease needs before it declares a loss.
type drainableConn struct {
	net.Conn

	// mu guards the fields below, and the read deadline. That is longAgo while onDrained is not
	// nil, and otherwise timeLimit.
	mu        sync.Mutex
	onDrained chan struct{}
	timeLimit time.Time
}

// setTimeLimit is like SetDeadline, but a Read still returns the data that has already arrived. A
// pause of this process is therefore not taken for a silent sidecar.
func (c *drainableConn) setTimeLimit(limit time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()

	c.timeLimit = limit
	// These calls fail only if the connection is closed, which the next Read reports.
	_ = c.SetDeadline(limit)
	if c.onDrained != nil {
		_ = c.SetReadDeadline(longAgo)
	}
}

// drained returns a channel that is closed the next time that a Read finds no data.
func (c *drainableConn) drained() <-chan struct{} {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.onDrained == nil {
		c.onDrained = make(chan struct{})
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
		if err != errDrained {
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
	if !c.timeLimit.IsZero() && time.Until(c.timeLimit) <= 0 {
		return 0, err
	}
	_ = c.SetReadDeadline(c.timeLimit)
	return 0, errDrained
}
