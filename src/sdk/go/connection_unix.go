//go:build unix

package ratelimit

import "syscall"

const canPeek = true

// isQuiet reports whether nothing waits to be read, not even the end of the stream.
func (c *connection) isQuiet() bool {
	socket, ok := c.socket.(syscall.Conn)
	if !ok {
		return true
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return false
	}
	isQuiet := false
	raw.Control(func(fd uintptr) {
		var first [1]byte
		_, _, err := syscall.Recvfrom(int(fd), first[:], syscall.MSG_PEEK) // Go's sockets never block
		isQuiet = err == syscall.EAGAIN
	})
	return isQuiet
}
