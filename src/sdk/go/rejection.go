package ratelimit

import (
	"bufio"
	"net"
	"net/http"
	"regexp"
)

// CDNs prefer their own headers, such as CDN-Cache-Control (RFC 9213), to Cache-Control.
var cachingHeader = regexp.MustCompile(`(?i)(cache-control|surrogate-control|expires)$`)

// forbidCaching keeps a cache from serving one caller's rejection to the next.
func forbidCaching(header http.Header) {
	for name := range header {
		if cachingHeader.MatchString(name) {
			delete(header, name)
		}
	}
	header.Set("Cache-Control", "no-store")
}

// reject answers a request with hook, if there is one. If that writes nothing, the server would send
// an empty 200, so writeDefault answers instead.
func reject[Cause any](w http.ResponseWriter, r *http.Request, cause Cause, hook, writeDefault func(http.ResponseWriter, *http.Request, Cause)) {
	if hook != nil {
		forbidCaching(w.Header())
		watched := &watchedWriter{ResponseWriter: w}
		hook(watched, r, cause)
		if watched.hasResponded {
			return
		}
	}
	writeDefault(w, r, cause)
}

// A watchedWriter notes whether a hook has begun a response. A hook may pass it to the application's
// handler, so it can also stream and upgrade.
type watchedWriter struct {
	http.ResponseWriter
	hasResponded bool
}

func (w *watchedWriter) WriteHeader(status int) {
	isInformational := status < http.StatusOK && status != http.StatusSwitchingProtocols
	w.hasResponded = w.hasResponded || !isInformational
	w.ResponseWriter.WriteHeader(status)
}

func (w *watchedWriter) Write(data []byte) (int, error) {
	w.hasResponded = true
	return w.ResponseWriter.Write(data)
}

func (w *watchedWriter) Flush() {
	if http.NewResponseController(w.ResponseWriter).Flush() == nil {
		w.hasResponded = true
	}
}

func (w *watchedWriter) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	conn, buffers, err := http.NewResponseController(w.ResponseWriter).Hijack()
	w.hasResponded = w.hasResponded || err == nil
	return conn, buffers, err
}

// Unwrap is for [http.ResponseController].
func (w *watchedWriter) Unwrap() http.ResponseWriter { return w.ResponseWriter }
