package ratelimit

import (
	"bufio"
	"net"
	"net/http"
	"runtime"
	"sync"
	"sync/atomic"
)

// mayUpgrade reports whether r asks its handler to take over the connection, as a WebSocket handshake
// does. Only these requests get an [upgradeWriter], because a wrapper hides the optional interfaces
// of a ResponseWriter.
func mayUpgrade(r *http.Request) bool {
	return r.ProtoMajor == 1 && (r.Header.Get("Upgrade") != "" || r.Method == http.MethodConnect)
}

// serveUpgrade runs next, which may hijack the connection and leave it to other goroutines. The
// permits are released when next has returned and that connection is closed, or when next panics.
func serveUpgrade(next http.Handler, w http.ResponseWriter, r *http.Request, admission Admission) {
	writer := &upgradeWriter{ResponseWriter: w, admission: admission}
	writer.holders.Store(1)
	release := admission.Release
	defer func() { release() }()
	next.ServeHTTP(writer, r)
	release = writer.letGo
}

// An upgradeWriter shares a request's permits between its handler and its hijacked connection.
type upgradeWriter struct {
	http.ResponseWriter
	admission Admission
	holders   atomic.Int32
}

func (w *upgradeWriter) letGo() {
	if w.holders.Add(-1) == 0 {
		w.admission.Release()
	}
}

// Unwrap serves [http.ResponseController].
func (w *upgradeWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }

// Flush implements [http.Flusher], which cannot report an error.
func (w *upgradeWriter) Flush() { _ = http.NewResponseController(w.ResponseWriter).Flush() }

// Hijack implements [http.Hijacker].
func (w *upgradeWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	conn, buffer, err := http.NewResponseController(w.ResponseWriter).Hijack()
	if err != nil {
		return nil, nil, err
	}
	w.holders.Add(1)
	hijacked := &hijackedConn{Conn: conn, onClose: sync.OnceFunc(w.letGo)}
	// Go closes a socket that the application has dropped, and its permits must not outlive it.
	runtime.SetFinalizer(hijacked, func(c *hijackedConn) { go c.onClose() })
	return hijacked, buffer, nil
}

type hijackedConn struct {
	net.Conn
	onClose func()
}

func (c *hijackedConn) Close() error {
	defer c.onClose()
	return c.Conn.Close()
}
