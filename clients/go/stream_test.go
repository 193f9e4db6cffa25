package pawl

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"
)

const secretLeaseID = "b593be9aac89813670bdc094ee8280b7"

// newScriptedClient returns a client whose sidecar sends a grant and more events in one write.
func newScriptedClient(t *testing.T, moreEvents string, keepOpen bool) *Client {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodDelete {
			w.WriteHeader(http.StatusNoContent)
			return
		}

		// The server notices a disconnect only after it has read the request.
		io.Copy(io.Discard, r.Body)
		validUntil := time.Now().Add(time.Minute).Format(time.RFC3339)
		fmt.Fprintf(w, "event: granted\n"+
			`data: {"leaseId":%q,"key":"k","ttlMs":60000,"expiresInMs":60000,"validUntil":%q}`+
			"\n\n%s", secretLeaseID, validUntil, moreEvents)
		if keepOpen {
			http.NewResponseController(w).Flush()
			<-r.Context().Done()
		}
	}))
	t.Cleanup(server.Close)

	client, err := NewClient(WithURL(server.URL))
	if err != nil {
		t.Fatal(err)
	}
	return client
}

func TestLossThatArrivesWithTheGrantStartsNoWork(t *testing.T) {
	for _, keepOpen := range []bool{false, true} {
		locks := newScriptedClient(t, "event: lost\ndata: {\"reason\":\"draining\"}\n\n", keepOpen)

		for range 50 {
			err := locks.WithLock(t.Context(), "k", func(context.Context, *Lease) error {
				t.Error("the work has started")
				return nil
			})
			if loss := asKind(err, ErrLost); loss == nil || loss.Reason != "draining" {
				t.Fatalf("got %v, want the sidecar's loss", err)
			}
		}
	}
}

// An expiredStream tells only the release why no renewal came.
type expiredStream struct{}

func (expiredStream) follow(observer) {}
func (expiredStream) catchUp()        {}
func (expiredStream) close()          {}
func (expiredStream) release(releaseKind, time.Time) error {
	return &Error{Kind: ErrLost, Reason: "expired", Detail: "a full disk"}
}

func TestWorkThatReturnsItsDeadlineGetsOneErrorWithTheSidecarsReason(t *testing.T) {
	g := grant{deadline: newDeadline(0, time.Now())}
	lease := newLease(t.Context(), &request{keys: []string{"k"}}, expiredStream{}, g, time.Second)

	err := lease.run(t.Context(), func(ctx context.Context, _ *Lease) error {
		<-ctx.Done()
		return context.Cause(ctx)
	})

	text := fmt.Sprint(err)
	if !strings.HasSuffix(text, "expired: a full disk") || strings.Count(text, "(deadline)") != 1 {
		t.Errorf("got %s, want the loss once, with its cause", text)
	}
	if !errors.Is(err, context.Cause(lease.Context())) {
		t.Error("the error does not match the cause of the context")
	}
}

// A pausedStream has a loss that its goroutine has not read yet.
type pausedStream struct {
	stream
	observer observer
}

func (s *pausedStream) follow(to observer) { s.observer = to }
func (s *pausedStream) catchUp()           { s.observer.ended(leaseEnd{reason: "not_owner"}) }

func TestCheckFindsAnUnreadLossLongBeforeTheDeadline(t *testing.T) {
	g := grant{deadline: newDeadline(time.Hour, time.Now().Add(time.Hour))}
	lease := newLease(t.Context(), &request{keys: []string{"k"}}, new(pausedStream), g, time.Second)

	if loss := asKind(lease.Check(), ErrLost); loss == nil || loss.Reason != "not_owner" {
		t.Errorf("got %v, want the sidecar's loss", loss)
	}
}

func TestFormattingNeverRevealsTheLeaseID(t *testing.T) {
	lease, err := newScriptedClient(t, "", true).Lock(t.Context(), "k")
	if err != nil {
		t.Fatal(err)
	}
	lease.Release()
	<-lease.state.stream.(*httpStream).done

	for _, verb := range []string{"%v", "%+v", "%#v", "%s", "%q"} {
		if text := fmt.Sprintf(verb, lease); strings.Contains(text, secretLeaseID) {
			t.Errorf("%s prints %s", verb, text)
		}
	}
}

// connectPair returns both ends of a TCP connection.
func connectPair(t *testing.T) (conn *drainableConn, peer net.Conn) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	socket, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { socket.Close() })

	if peer, err = listener.Accept(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { peer.Close() })
	return newDrainableConn(socket), peer
}

func TestDrainedWaitsForPendingDataAndKeepsTheConnection(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	conn, peer := connectPair(t)

	// Once the first byte has been read, the second one is pending.
	buffer := make([]byte, 1)
	_, err := peer.Write([]byte("ab"))
	check(err)
	_, err = conn.Read(buffer)
	check(err)

	drained := conn.drained()
	_, err = conn.Read(buffer)
	check(err)
	select {
	case <-drained:
		t.Fatal("the connection was drained before its reader had handled the data")
	default:
	}

	go func() {
		<-drained
		peer.Write([]byte("c"))
		peer.Close()
	}()
	if rest, err := io.ReadAll(conn); string(rest) != "c" || err != nil {
		t.Errorf("got %q and %v, want the later data", rest, err)
	}
}

func TestDeadlinePassesWhileTheMachineIsSuspended(t *testing.T) {
	lease, err := newScriptedClient(t, "", true).Lock(t.Context(), "k")
	if err != nil {
		t.Fatal(err)
	}
	defer lease.Release()

	// An hour passes on the wall clock alone.
	lease.state.mu.Lock()
	lease.state.deadline.wall = lease.state.deadline.wall.Add(-time.Hour)
	lease.state.mu.Unlock()

	if err := lease.Check(); !errors.Is(err, ErrLost) {
		t.Errorf("got %v, want a loss", err)
	}
}
