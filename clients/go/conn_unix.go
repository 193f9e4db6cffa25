//go:build unix

package pawl

import (
	"errors"
	"io"
	"net"
	"os"
	"syscall"
)

// readPending reads data that has already arrived, although the read deadline has passed. It
// returns os.ErrDeadlineExceeded if there is none.
func readPending(conn net.Conn, p []byte) (int, error) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return 0, errors.ErrUnsupported
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return 0, err
	}

	// Go's sockets are non-blocking, so the call is never interrupted by a signal.
	var n int
	var readErr error
	if err := raw.Control(func(fd uintptr) { n, readErr = syscall.Read(int(fd), p) }); err != nil {
		return 0, err
	}

	switch {
	case errors.Is(readErr, syscall.EAGAIN):
		return 0, os.ErrDeadlineExceeded
	case readErr != nil:
		return 0, &net.OpError{Op: "read", Err: readErr}
	case n == 0 && len(p) > 0:
		return 0, io.EOF
	default:
		return n, nil
	}
}
