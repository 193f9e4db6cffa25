package pawl

import (
	"bufio"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"strings"
	"testing"
	"testing/synctest"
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
	conn, peer := connectPair(t)
	buffer := make([]byte, 1)

	// Once the first byte has been read, the second one is pending.
	io.WriteString(peer, "ab")
	conn.Read(buffer)
	conn.setTimeLimit(time.Now().Add(-time.Second))

	if rest, err := io.ReadAll(conn); string(rest) != "b" || !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("got %q and %v, want the pending data and a timeout", rest, err)
	}
}

func TestEachIdleConnectionExpiresAtItsOwnTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var pool connectionPool
		waitForClose := func(results chan<- time.Duration) {
			socket, peer := net.Pipe()
			idleSince := time.Now()
			pool.put(newConnection(socket))
			io.ReadAll(peer)
			results <- time.Since(idleSince)
		}

		results := make(chan time.Duration)
		go waitForClose(results)
		time.Sleep(idleTimeout / 3)
		go waitForClose(results)

		for range 2 {
			if got := <-results; got != idleTimeout {
				t.Errorf("a connection was closed after %v, want %v", got, idleTimeout)
			}
		}
	})
}
