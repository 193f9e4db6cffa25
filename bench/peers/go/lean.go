package main

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"log"
	"net"
)

const (
	acquireBody = `{"wait":"30s"}`
	// postFormat takes the path, the accepted type, the body's length and the body.
	postFormat = "POST %s HTTP/1.1\r\nhost: localhost\r\naccept: %s\r\n" +
		"content-type: application/json\r\ncontent-length: %d\r\n\r\n%s"
)

// A leanConnection speaks just enough HTTP/1.1 for the sidecar's responses. It shows what the
// sidecar costs, without the cost of an HTTP library.
type leanConnection struct {
	socket net.Conn
	reader *bufio.Reader
	body   []byte

	lastKey   string
	lastToken int
}

// openLean spreads its connections over the sidecars at these addresses.
func openLean(addresses []string) client {
	var connections [maxConnections]*leanConnection

	return func(number int, key string) func() {
		if connections[number] == nil {
			connections[number] = dialLean(addresses[number%len(addresses)])
		}
		return connections[number].acquire(key)
	}
}

func dialLean(address string) *leanConnection {
	socket := must(net.Dial("tcp", address))
	return &leanConnection{socket: socket, reader: bufio.NewReader(socket)}
}

func (c *leanConnection) acquire(key string) func() {
	path := "/v1/locks/-/" + key
	grant := c.send("200", postFormat, path, "application/json", len(acquireBody), acquireBody)
	leaseID := between(grant, `"leaseId":"`, `"`)

	token := number(between(grant, `"fencingToken":`, `,`))
	if key == c.lastKey && token <= c.lastToken {
		log.Fatalf("the fencing token %d follows %d", token, c.lastToken)
	}
	c.lastKey, c.lastToken = key, token

	return func() { c.release(leaseID) }
}

func (c *leanConnection) release(leaseID string) {
	c.send("204", "DELETE /v1/leases/%s HTTP/1.1\r\nhost: localhost\r\n\r\n", leaseID)
}

// send writes a request, and returns the response's body, which is valid until the next call.
func (c *leanConnection) send(expectedStatus, format string, arguments ...any) []byte {
	must(fmt.Fprintf(c.socket, format, arguments...))
	status, body := c.receive()
	if status != expectedStatus {
		log.Fatalf("the sidecar responded with %s: %s", status, body)
	}
	return body
}

// receive reads a response. It leaves a body unread whose length is not known.
func (c *leanConnection) receive() (status string, body []byte) {
	status = between(must(c.reader.ReadSlice('\n')), " ", " ")

	length := 0
	for {
		line := bytes.TrimSpace(must(c.reader.ReadSlice('\n')))
		if len(line) == 0 {
			break
		}
		if name, value, _ := bytes.Cut(line, []byte(": ")); bytes.EqualFold(name, []byte("content-length")) {
			length = number(string(value))
		}
	}

	c.body = append(c.body[:0], make([]byte, length)...)
	must(io.ReadFull(c.reader, c.body))
	return status, c.body
}

func between(text []byte, before, after string) string {
	_, rest, _ := bytes.Cut(text, []byte(before))
	found, _, _ := bytes.Cut(rest, []byte(after))
	return string(found)
}
