package main

// These tests also run on the lowest Go that the SDK supports, so they use nothing newer.

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"runtime"
	"strings"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
	"distributed-rate-limiter/ratelimit/internal/testcluster"
)

const policy = "one-at-a-time"

var (
	cluster *testcluster.Cluster
	client  *ratelimit.Client
)

func TestMain(m *testing.M) {
	var err error
	cluster, err = testcluster.Start()
	if err != nil {
		log.Fatal(err)
	}
	defer cluster.Stop()
	client, err = ratelimit.New(cluster.Endpoints, ratelimit.WithTimeout(testcluster.Timeout))
	if err != nil {
		log.Panic(err)
	}
	defer client.Close()
	m.Run()
}

// limited uses the test's name as the key.
func limited(t *testing.T, limiter ratelimit.Limiter, handler http.Handler) http.Handler {
	checks := func(*http.Request) []ratelimit.Check {
		return []ratelimit.Check{ratelimit.NewCheck(policy, t.Name())}
	}
	return ratelimit.Middleware{Client: limiter, Checks: checks}.Wrap(handler)
}

func wantPermits(t *testing.T, when string, want uint64) {
	t.Helper()
	usage, err := client.Usage(context.Background(), policy, t.Name())
	if err != nil || usage.Limits[0].Used != want {
		t.Errorf("%s: got %+v, %v; want %d permits in use", when, usage.Limits, err, want)
	}
}

func start(t *testing.T, handler http.Handler) *httptest.Server {
	app := httptest.NewServer(handler)
	t.Cleanup(app.Close)
	return app
}

// Each style of handler calls work in the middle of its request.
var styles = map[string]func(w http.ResponseWriter, r *http.Request, work func()){
	"silent": func(_ http.ResponseWriter, _ *http.Request, work func()) { work() },
	"buffered": func(w http.ResponseWriter, _ *http.Request, work func()) {
		work()
		io.WriteString(w, "done")
	},
	"streaming": func(w http.ResponseWriter, _ *http.Request, work func()) {
		w.(http.Flusher).Flush()
		work()
		io.WriteString(w, "done")
	},
	"file": func(w http.ResponseWriter, r *http.Request, work func()) {
		work()
		http.ServeContent(w, r, "file", time.Time{}, strings.NewReader(strings.Repeat("x", 8192)))
	},
	"upload": func(_ http.ResponseWriter, r *http.Request, work func()) {
		work()
		io.Copy(io.Discard, r.Body)
	},
	"hijacking": func(w http.ResponseWriter, _ *http.Request, work func()) {
		conn, _, _ := w.(http.Hijacker).Hijack()
		defer conn.Close()
		work()
	},
}

func TestPermitIsHeldUntilTheHandlerStopsHoweverTheRequestEnds(t *testing.T) {
	const get = "GET / HTTP/1.1\r\nHost: app\r\n\r\n"
	const partialUpload = "POST / HTTP/1.1\r\nHost: app\r\nContent-Length: 1000000\r\n\r\nstart"
	hangUp := func(_ *httptest.Server, conn net.Conn) { conn.Close() }
	disconnect := func(app *httptest.Server, _ net.Conn) { app.CloseClientConnections() }
	abort := func() { panic(http.ErrAbortHandler) }
	endings := map[string]struct {
		request   string
		interrupt func(*httptest.Server, net.Conn)
		exit      func()
	}{
		"return":            {request: get},
		"panic":             {request: get, exit: abort},
		"Goexit":            {request: get, exit: runtime.Goexit},
		"hang-up":           {request: get, interrupt: hangUp},
		"hang-up and panic": {request: get, interrupt: hangUp, exit: abort},
		"cancelled upload":  {request: partialUpload, interrupt: hangUp},
		"closed by server":  {request: get, interrupt: disconnect},
	}
	for styleName, style := range styles {
		for endingName, ending := range endings {
			t.Run(styleName+"/"+endingName, func(t *testing.T) {
				t.Parallel()
				running := make(chan struct{})
				proceed := make(chan struct{})
				ended := make(chan struct{})
				work := func() {
					close(running)
					<-proceed
					if ending.exit != nil {
						ending.exit()
					}
				}
				endpoints, releases := cluster.CountReleases(t)
				limiter, err := ratelimit.New(endpoints, ratelimit.WithTimeout(testcluster.Timeout))
				if err != nil {
					t.Fatal(err)
				}
				defer limiter.Close()
				handler := limited(t, limiter, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { style(w, r, work) }))
				app := start(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					defer close(ended)
					handler.ServeHTTP(w, r)
				}))

				conn, err := net.Dial("tcp", app.Listener.Addr().String())
				if err != nil {
					t.Fatal(err)
				}
				defer conn.Close()
				io.WriteString(conn, ending.request)
				select {
				case <-running:
				case <-ended:
					t.Fatal("the handler did not run")
				}
				if ending.interrupt != nil {
					ending.interrupt(app, conn)
				}
				wantPermits(t, "while the handler runs", 1)
				close(proceed)
				<-ended
				wantPermits(t, "afterwards", 0)
				if releases.Load() != 1 {
					t.Error("no release has returned the permit")
				}
			})
		}
	}
}

func TestPermitIsReleasedBeforeTheLastByte(t *testing.T) {
	for _, name := range []string{"silent", "buffered", "streaming"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			handler := func(w http.ResponseWriter, r *http.Request) { styles[name](w, r, func() {}) }
			app := start(t, limited(t, client, http.HandlerFunc(handler)))
			// On one connection, the server itself would hold the next request back.
			app.Config.SetKeepAlivesEnabled(false)
			for i := range 30 {
				response, err := app.Client().Get(app.URL)
				if err != nil || response.StatusCode != http.StatusOK {
					t.Fatalf("request %d: got %v, %v", i, response, err)
				}
				io.Copy(io.Discard, response.Body)
				response.Body.Close()
			}
		})
	}
}

func TestHandlerOfAnUpgradeGetsTheServersOwnWriterAndConnection(t *testing.T) {
	app := start(t, limited(t, client, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, _ := w.(http.Hijacker).Hijack()
		defer conn.Close()
		_, canSendFiles := w.(io.ReaderFrom)
		_, canHalfClose := conn.(*net.TCPConn)
		if !canSendFiles || !canHalfClose {
			t.Errorf("the handler got a %T and a %T", w, conn)
		}
		fmt.Fprint(conn, "HTTP/1.1 204 No Content\r\n\r\n")
	})))
	request, _ := http.NewRequest(http.MethodGet, app.URL, nil)
	request.Header.Set("Upgrade", "websocket")
	response, err := app.Client().Do(request)
	if err != nil || response.StatusCode != http.StatusNoContent {
		t.Fatalf("got %v, %v", response, err)
	}
}
