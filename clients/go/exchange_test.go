package pawl

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// newRawClient returns a client whose sidecar reads the head of one request on each connection,
// calls respond, and closes the connection.
func newRawClient(t *testing.T, respond func(conn net.Conn)) *Client {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { listener.Close() })

	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			if _, err := http.ReadRequest(bufio.NewReader(conn)); err == nil {
				respond(conn)
			}
			conn.Close()
		}
	}()

	client, err := NewClient(WithURL("http://"+listener.Addr().String()), WithRetryFor(0))
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func TestRefusalOfALargeRequestOutranksTheFailedWrite(t *testing.T) {
	locks := newRawClient(t, func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 413 Too Large\r\ncontent-length: 0\r\n\r\n")
	})

	_, err := locks.Lock(t.Context(), "k", Owner(strings.Repeat("x", 16<<20)))
	if refusal := asKind(err, ErrInvalid); refusal == nil || refusal.Code != "http_413" {
		t.Errorf("got %v, want the refusal", err)
	}
}

func TestHeadOfAResponseIsBounded(t *testing.T) {
	locks := newRawClient(t, func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 404 Not Found\r\nx: "+strings.Repeat("x", maxHeadSize))
		io.WriteString(conn, "\r\ncontent-length: 0\r\n\r\n")
	})

	if _, err := locks.Holder(t.Context(), "k"); !errors.Is(err, ErrUnavailable) {
		t.Errorf("got %v, want an unavailable sidecar", err)
	}
}

func TestTimeLimitSparesDataThatHasArrived(t *testing.T) {
	peers := make(chan net.Conn, 1)
	locks := newRawClient(t, func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 200 OK\r\n\r\n")
		peers <- conn
		<-t.Context().Done()
	})
	x, err := locks.transport.(*httpTransport).send(
		t.Context(), http.MethodGet, "/", nil, http.StatusOK, time.Time{})
	if err != nil {
		t.Fatal(err)
	}
	defer x.finish()

	// The reader is late, as after a pause.
	io.WriteString(<-peers, "b")
	x.setTimeLimit(time.Now().Add(-time.Second))
	time.Sleep(50 * time.Millisecond)

	rest, err := io.ReadAll(x.response.Body)
	if string(rest) != "b" || !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %q and %v, want the pending data and a timeout", rest, err)
	}
}

// A pausedConn notices its end only when it is drained or reused, as after a pause.
type pausedConn struct {
	*net.TCPConn
	pause      context.Context
	resume     context.CancelFunc
	hasWritten atomic.Bool
}

func (c *pausedConn) Read(p []byte) (int, error) {
	n, err := c.TCPConn.Read(p)
	if err == io.EOF {
		<-c.pause.Done()
	}
	return n, err
}

func (c *pausedConn) SetReadDeadline(limit time.Time) error {
	defer c.resume()
	return c.TCPConn.SetReadDeadline(limit)
}

func (c *pausedConn) Write(p []byte) (int, error) {
	if c.hasWritten.Swap(true) {
		defer c.resume()
	}
	return c.TCPConn.Write(p)
}

func TestTryAvoidsAnIdleConnectionThatEndedDuringAPause(t *testing.T) {
	closed := make(chan struct{}, 2)
	locks := newRawClient(t, func(conn net.Conn) {
		io.WriteString(conn, "HTTP/1.1 423 Locked\r\ncontent-length: 0\r\n\r\n")
		conn.Close()
		closed <- struct{}{}
	})
	pool := locks.transport.(*httpTransport).pool
	pool.DialContext = func(_ context.Context, network, address string) (net.Conn, error) {
		socket, err := net.Dial(network, address)
		if err != nil {
			return nil, err
		}
		conn := &pausedConn{TCPConn: socket.(*net.TCPConn)}
		conn.pause, conn.resume = context.WithCancel(t.Context())
		return newDrainableConn(conn), nil
	}

	for range 2 {
		if _, _, err := locks.TryLock(t.Context(), "k"); err != nil {
			t.Fatal(err)
		}
		<-closed
		time.Sleep(2 * recentUse)
	}
}

func TestCallersTraceSeesNoRequest(t *testing.T) {
	traced := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{
		GetConn: func(string) { t.Error("a request was traced") },
	})

	work := func(context.Context, *Lease) error { return nil }
	if err := newScriptedClient(t, "", true).WithLock(traced, "k", work); err != nil {
		t.Fatal(err)
	}
}
