package ratelimit

import (
	"bufio"
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"os"
	"time"
)

const maxResponseBytes = 16 << 20

// A connection speaks HTTP/1.1, where a request that times out also discards its possibly dead
// connection. It writes and reads in the goroutine of its caller. An [http.Transport] passes each
// request through two further goroutines, and waking those costs more than the request itself.
type connection struct {
	socket net.Conn
	stream net.Conn         // the socket, or TLS on top of it
	unread io.LimitedReader // bounds a response's head too
	output trackingWriter   // tells whether any of the latest request was sent
	reader *bufio.Reader
	writer *bufio.Writer

	// usedAt is by the wall clock, which advances even while the process is frozen. A response may be
	// read only after such a freeze, so this is the time of the request.
	usedAt  time.Time
	wasIdle bool
}

type trackingWriter struct {
	stream     io.Writer
	hasWritten bool
}

func (w *trackingWriter) Write(data []byte) (int, error) {
	n, err := w.stream.Write(data)
	w.hasWritten = w.hasWritten || n > 0
	return n, err
}

func newConnection(socket, stream net.Conn) *connection {
	c := &connection{socket: socket, stream: stream, output: trackingWriter{stream: stream}, usedAt: time.Now().Round(0)}
	c.unread = io.LimitedReader{R: stream, N: maxResponseBytes}
	c.reader = bufio.NewReader(&c.unread)
	c.writer = bufio.NewWriter(&c.output)
	return c
}

// exchange sends req, and reads its whole response unless ctx ends first. It closes the connection
// unless that is reusable.
func (c *connection) exchange(ctx context.Context, req *http.Request) (resp *http.Response, body []byte, isReusable bool, err error) {
	c.usedAt = time.Now().Round(0)
	c.output.hasWritten = false
	stopWatching := context.AfterFunc(ctx, c.close)

	// If the node has hung up, reading may reveal why: a rejected certificate, for example.
	wasWritten := req.Write(c.writer) == nil && c.writer.Flush() == nil
	resp, body, err = c.readResponse(req)

	wasInterrupted := !stopWatching()
	if err != nil && wasInterrupted {
		err = ctx.Err() // a head that was cut off would look malformed
	}
	// Surplus bytes would be mistaken for the start of the next response.
	isComplete := err == nil && len(body) < maxResponseBytes && c.reader.Buffered() == 0
	isReusable = wasWritten && isComplete && !wasInterrupted && !resp.Close
	if !isReusable {
		c.close()
	}
	return resp, body, isReusable, err
}

func (c *connection) readResponse(req *http.Request) (*http.Response, []byte, error) {
	c.unread.N = 2 * maxResponseBytes
	for {
		resp, err := http.ReadResponse(c.reader, req)
		if err != nil {
			return nil, nil, err
		}
		if isInterim := resp.StatusCode/100 == 1; !isInterim {
			body, err := io.ReadAll(io.LimitReader(resp.Body, maxResponseBytes))
			return resp, body, err
		}
	}
}

func (c *connection) idleTime() time.Duration { return time.Since(c.usedAt) }

// isOpen tests an idle connection. A request on one that the node has closed would look as if it may
// have been counted.
func (c *connection) isOpen() bool {
	if c.isQuiet() {
		return true
	}
	// What has arrived may be only for TLS, such as a session ticket.
	c.stream.SetReadDeadline(time.Now().Add(time.Millisecond))
	_, err := c.reader.Peek(1)
	c.stream.SetReadDeadline(time.Time{})
	// On a busy machine, the deadline can pass before the read has looked at the socket.
	return errors.Is(err, os.ErrDeadlineExceeded) && (!canPeek || c.isQuiet())
}

// close does not take leave in TLS, which could block.
func (c *connection) close() { c.socket.Close() }
