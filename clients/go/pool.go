package pawl

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"
)

const (
	maxIdleConnections = 256
	dialTimeout        = 5 * time.Second
	// bufferSize is enough for a request, and for a grant.
	bufferSize = 1024
)

// A pool keeps idle connections. Package http writes and parses the messages, but on the caller's
// goroutine: an http.Transport would pass each one through two more. No proxy variable applies.
type pool struct {
	network, address string
	// isClosing lasts from closeIdle to the next request, because a stream may end in between.
	isClosing atomic.Bool

	mu   sync.Mutex
	idle []*pooledConn
}

type pooledConn struct {
	drainableConn
	reader *bufio.Reader
	writer *bufio.Writer
}

// take returns an idle connection, or else a new one.
func (p *pool) take(ctx context.Context) (*pooledConn, error) {
	p.isClosing.Store(false)
	for conn := p.pop(); conn != nil; conn = p.pop() {
		if conn.isUsable() {
			return conn, nil
		}
		_ = conn.Close()
	}

	dialer := net.Dialer{Timeout: dialTimeout}
	socket, err := dialer.DialContext(ctx, p.network, p.address)
	if err != nil {
		return nil, err
	}

	conn := &pooledConn{drainableConn: drainableConn{Conn: socket}}
	conn.reader = bufio.NewReaderSize(&conn.drainableConn, bufferSize)
	conn.writer = bufio.NewWriterSize(socket, bufferSize)
	return conn, nil
}

// roundTrip sends a request, and reads the head of its response. The end of ctx closes the
// connection, unless the response has been read to its end. In that case it returns to the pool.
// Either happens after a call of onEnd.
func (p *pool) roundTrip(
	ctx context.Context, conn *pooledConn, request *http.Request, onEnd func(),
) (*http.Response, error) {
	detach := context.AfterFunc(ctx, func() { _ = conn.Close() })
	finish := func(isReusable bool) {
		onEnd()
		if !detach() || !isReusable || !p.put(conn) {
			_ = conn.Close()
		}
	}

	response, err := conn.exchange(request)
	if err != nil {
		finish(false)
		return nil, errors.Join(ctx.Err(), err)
	}

	body := &pooledBody{Reader: response.Body, keepsAlive: !response.Close, finish: finish}
	if response.Body == http.NoBody {
		body.end(true)
	}
	response.Body = body
	return response, nil
}

func (p *pool) closeIdle() {
	p.isClosing.Store(true)
	for conn := p.pop(); conn != nil; conn = p.pop() {
		_ = conn.Close()
	}
}

func (p *pool) pop() (conn *pooledConn) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if last := len(p.idle) - 1; last >= 0 {
		conn, p.idle = p.idle[last], p.idle[:last]
	}
	return conn
}

// put reports whether there was room for the connection.
func (p *pool) put(conn *pooledConn) bool {
	p.mu.Lock()
	defer p.mu.Unlock()

	hasRoom := len(p.idle) < maxIdleConnections && !p.isClosing.Load()
	if hasRoom {
		p.idle = append(p.idle, conn)
	}
	return hasRoom
}

// isUsable checks an idle connection, which becomes readable only when the sidecar has closed it.
func (c *pooledConn) isUsable() bool {
	_, err := c.drain(make([]byte, 1))
	return errors.Is(err, os.ErrDeadlineExceeded) && c.reader.Buffered() == 0
}

func (c *pooledConn) exchange(request *http.Request) (*http.Response, error) {
	if err := request.Write(c.writer); err != nil {
		return nil, err
	}
	if err := c.writer.Flush(); err != nil {
		return nil, err
	}
	return http.ReadResponse(c.reader, request)
}

// A pooledBody gives up its connection when it ends or is closed.
type pooledBody struct {
	io.Reader
	keepsAlive bool
	finish     func(isReusable bool)
}

func (b *pooledBody) Read(p []byte) (int, error) {
	n, err := b.Reader.Read(p)
	if err != nil {
		b.end(err == io.EOF)
	}
	return n, err
}

func (b *pooledBody) Close() error {
	b.end(false)
	return nil
}

func (b *pooledBody) end(isComplete bool) {
	if finish := b.finish; finish != nil {
		b.finish = nil
		finish(isComplete && b.keepsAlive)
	}
}
