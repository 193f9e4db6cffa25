//go:build !unix

package pawl

import (
	"net"
	"time"
)

// readPending reads data that has already arrived, although the read deadline has passed. It
// returns os.ErrDeadlineExceeded if there is none. These systems have no read that never blocks, so
// it waits for a millisecond.
func readPending(conn net.Conn, p []byte) (int, error) {
	defer conn.SetReadDeadline(longAgo)
	if err := conn.SetReadDeadline(time.Now().Add(time.Millisecond)); err != nil {
		return 0, err
	}
	return conn.Read(p)
}
