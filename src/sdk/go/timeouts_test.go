//go:build linux

package ratelimit_test

// Every step of a call lies within its timeout, and a step that hangs leaves time for others.

import (
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"distributed-rate-limiter/ratelimit"
)

var impatient = []ratelimit.Option{
	ratelimit.WithTimeout(400 * time.Millisecond),
	ratelimit.WithLogger(slog.New(slog.DiscardHandler)),
}

// useNameServer gives every name these IPv4 addresses. Without any, the name server is silent.
// The resolver is global, so the test must not be parallel.
func useNameServer(t *testing.T, addresses ...[4]byte) {
	original := net.DefaultResolver
	t.Cleanup(func() { net.DefaultResolver = original })
	dial := func(context.Context, string, string) (net.Conn, error) {
		if len(addresses) == 0 {
			<-t.Context().Done()
			return nil, t.Context().Err()
		}
		client, server := net.Pipe()
		go answerQuery(server, addresses)
		return client, nil
	}
	net.DefaultResolver = &net.Resolver{PreferGo: true, Dial: dial}
}

// answerQuery speaks DNS over TCP (RFC 1035, section 4).
func answerQuery(conn net.Conn, addresses [][4]byte) {
	defer conn.Close()
	query := make([]byte, 512)
	conn.Read(query)
	id, question := query[2:4], query[14:]
	nameLength := strings.IndexByte(string(question), 0) + 1
	question = question[:nameLength+4]
	if isTypeA := question[nameLength+1] == 1; !isTypeA {
		addresses = nil
	}

	response := append([]byte{id[0], id[1], 0x81, 0x80, 0, 1, 0, byte(len(addresses)), 0, 0, 0, 0}, question...)
	for _, address := range addresses {
		response = append(response, 0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4)
		response = append(response, address[:]...)
	}
	conn.Write(append(binary.BigEndian.AppendUint16(nil, uint16(len(response))), response...))
}

// ignoreConnections listens at an address with a queue that is full.
func ignoreConnections(t *testing.T, address netip.AddrPort) {
	listener, err := net.ListenTCP("tcp", net.TCPAddrFromAddrPort(address))
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	raw, err := listener.SyscallConn()
	check(t, err)
	check(t, raw.Control(func(fd uintptr) { check(t, syscall.Listen(int(fd), 0)) }))
	for {
		conn, err := net.DialTimeout("tcp", address.String(), 100*time.Millisecond)
		if err != nil {
			return
		}
		t.Cleanup(func() { conn.Close() })
	}
}

func TestSilentLookupLeavesTimeForAnotherEndpoint(t *testing.T) {
	useNameServer(t)
	calls := map[string]func(*ratelimit.Client) error{
		"check": func(client *ratelimit.Client) error {
			_, err := client.Check(t.Context(), "load", newKey())
			return err
		},
		"charge": func(client *ratelimit.Client) error {
			_, err := client.Charge(t.Context(), "load", newKey())
			return err
		},
	}
	for name, call := range calls {
		// A busy machine may need several tries.
		eventually(t, "a new client's first "+name+" succeeds", func() bool {
			client := newClient(t, []string{"http://silent.test", cluster.Endpoints[0]}, impatient...)
			defer client.Close()
			client.PreferFirstEndpoint()
			return call(client) == nil
		})
	}
}

func TestSilentAddressLeavesTimeForTheNext(t *testing.T) {
	node := netip.MustParseAddrPort(strings.TrimPrefix(cluster.Endpoints[0], "http://"))
	// The resolver sorts addresses, but keeps the order of these.
	silent, refusing := [4]byte{127, 0, 0, 2}, [4]byte{127, 0, 0, 3}
	ignoreConnections(t, netip.AddrPortFrom(netip.AddrFrom4(silent), node.Port()))
	useNameServer(t, refusing, silent, node.Addr().As4())

	endpoint := strings.Replace(cluster.Endpoints[0], node.Addr().String(), "nodes.test", 1)
	eventually(t, "a new client's first check succeeds", func() bool {
		client := newClient(t, []string{endpoint}, impatient...)
		defer client.Close()
		_, err := client.Check(t.Context(), "load", newKey())
		return err == nil
	})
}

// failedNode accepts connections at an address, and answers whatever it reads with response.
func failedNode(t *testing.T, address netip.AddrPort, response string) {
	listener, err := net.Listen("tcp", address.String())
	check(t, err)
	t.Cleanup(func() { listener.Close() })
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go func() {
				defer conn.Close()
				conn.Read(make([]byte, 4096))
				io.WriteString(conn, response)
				io.Copy(io.Discard, conn)
			}()
		}
	}()
}

func TestNameLeadsPastFailedNodesThatAcceptConnections(t *testing.T) {
	node := netip.MustParseAddrPort(strings.TrimPrefix(cluster.Endpoints[0], "http://"))
	first, second := [4]byte{127, 0, 0, 2}, [4]byte{127, 0, 0, 3}
	for fault, c := range map[string]struct{ scheme, response string }{
		"frozen":          {"http", ""},
		"frozen with TLS": {"https", ""},
		"cut off":         {"http", "HTTP/1.1 503 \r\nConnection: close\r\nContent-Length: 0\r\n\r\n"},
	} {
		t.Run(fault, func(t *testing.T) {
			failedNode(t, netip.AddrPortFrom(netip.AddrFrom4(first), node.Port()), c.response)
			failedNode(t, netip.AddrPortFrom(netip.AddrFrom4(second), node.Port()), c.response)
			useNameServer(t, first, second, node.Addr().As4())
			endpoint := fmt.Sprintf("%s://nodes.test:%d", c.scheme, node.Port())
			client := newClient(t, []string{endpoint}, impatient...)
			eventually(t, "a check reaches the healthy node", func() bool {
				_, err := client.Check(t.Context(), "load", newKey())
				return err == nil || errors.Is(err, ratelimit.ErrProtocol) // It does not speak TLS.
			})
		})
	}
}

func TestNameGetsHalfOfTheTimeOnlyIfItHasSeveralAddresses(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		io.WriteString(w, r.URL.RawQuery) // The client quotes this in its error.
	}))
	t.Cleanup(server.Close)
	addresses := [][4]byte{{127, 0, 0, 1}, {127, 0, 0, 2}}
	for count := 1; count <= len(addresses); count++ {
		useNameServer(t, addresses[:count]...)
		endpoint := strings.Replace(server.URL, "127.0.0.1", "nodes.test", 1)
		// A node gets at most 60 s, and would get 40 s of half of this timeout.
		client := newClient(t, []string{endpoint}, ratelimit.WithTimeout(100*time.Second))
		client.Usage(t.Context(), "p", "k") // The client has yet to see the addresses.
		_, err := client.Usage(t.Context(), "p", "k")
		if hasAll := strings.Contains(err.Error(), "timeout_ms=60000"); hasAll != (count == 1) {
			t.Errorf("with %d addresses: %v", count, err)
		}
	}
}

func TestOnlyACloseThatReportsAnOutageLeavesTheNode(t *testing.T) {
	const pooled = 2
	node := netip.MustParseAddrPort(strings.TrimPrefix(cluster.Endpoints[0], "http://"))
	useNameServer(t, [4]byte{127, 0, 0, 2}, node.Addr().As4())
	for body, want := range map[string]int64{`{}`: 5, `{"source":"degraded"}`: 3, `[{"status":503}]`: 3} {
		t.Run(body, func(t *testing.T) {
			var requests atomic.Int64
			var arrived, calls sync.WaitGroup
			arrived.Add(pooled)
			listener, err := net.Listen("tcp", fmt.Sprintf("127.0.0.2:%d", node.Port()))
			check(t, err)
			t.Cleanup(func() { listener.Close() })
			go http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
				if requests.Add(1) <= pooled {
					arrived.Done()
					arrived.Wait()
				} else {
					w.Header().Set("Connection", "close")
				}
				io.WriteString(w, body)
			}))

			client := newClient(t, []string{fmt.Sprintf("http://nodes.test:%d", node.Port())})
			call := func() { client.Usage(t.Context(), "load", "k") }
			for range pooled {
				calls.Go(call)
			}
			calls.Wait()
			for range 3 {
				call()
			}
			if got := requests.Load(); got != want {
				t.Errorf("the first address got %d requests, want %d", got, want)
			}
		})
	}
}

// A lone survivor behind a Service keeps the connections of probes, but gets no new ones.
func TestProbeDoesNotUseAnOldConnectionWhenCallsCannotConnect(t *testing.T) {
	survivor := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))
	t.Cleanup(survivor.Close)
	client := newClient(t, []string{survivor.URL}, impatient...)
	eventually(t, "a probe is answered", client.ProbeFirstEndpoint)

	survivor.Listener.Close()
	if _, err := client.Check(t.Context(), "load", newKey()); err == nil {
		t.Fatal("a check has connected")
	}
	if client.ProbeFirstEndpoint() {
		t.Error("a probe is answered, and would close the breaker")
	}
}

func TestResponseThatTricklesTimesOut(t *testing.T) {
	for step, c := range map[string]struct{ scheme, start string }{
		"handshake": {"https", "\x16\x03\x03\x3f\xff"},
		"head":      {"http", "HTTP/1.1 200 OK\r\nServer: "},
		"body":      {"http", "HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n"},
	} {
		var hasFinished atomic.Bool
		endpoints := listen(t, func(conn net.Conn) {
			conn.Read(make([]byte, 4096))
			io.WriteString(conn, c.start)
			for range 6000 {
				if _, err := io.WriteString(conn, "x"); err != nil {
					return
				}
				time.Sleep(10 * time.Millisecond)
			}
			hasFinished.Store(true)
		})
		client := newClient(t, []string{strings.Replace(endpoints[0], "http", c.scheme, 1)}, impatient...)
		_, err := client.Check(t.Context(), "p", "k")
		if !errors.Is(err, ratelimit.ErrUnavailable) || hasFinished.Load() {
			t.Errorf("a %s that trickles gave %v", step, err)
		}
	}
}

func TestConnectionThatTheNodeClosedWhileIdleIsNotUsed(t *testing.T) {
	for name, start := range map[string]func(http.Handler) *httptest.Server{"http": httptest.NewServer, "https": httptest.NewTLSServer} {
		t.Run(name, func(t *testing.T) {
			var peers sync.Map
			server := start(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				peers.Store(r.RemoteAddr, true)
				io.WriteString(w, `{"limits": [], "charges": [{}]}`)
			}))
			t.Cleanup(server.Close)
			trust := server.Client().Transport.(*http.Transport).TLSClientConfig
			client := newClient(t, []string{server.URL}, ratelimit.WithTLS(trust))
			for range 3 {
				_, err := client.Usage(t.Context(), "p", "k")
				check(t, err)
			}
			_, err := client.Charge(t.Context(), "p", "k") // Charges have connections of their own.
			check(t, err)
			server.CloseClientConnections()

			// A charge is never resent, so it would fail on the old connection.
			_, err = client.Charge(t.Context(), "p", "k")
			check(t, err)
			connections := 0
			for range peers.Range {
				connections++
			}
			equal(t, "connections", connections, 3)
		})
	}
}

func TestConnectionThatComesTooLateServesTheNextCall(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		io.WriteString(w, `{"limits": []}`)
	}))
	server.TLS = &tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		time.Sleep(600 * time.Millisecond) // longer than an impatient call
		return nil, nil
	}}
	server.StartTLS()
	t.Cleanup(server.Close)
	trust := server.Client().Transport.(*http.Transport).TLSClientConfig
	client := newClient(t, []string{server.URL}, append(impatient, ratelimit.WithTLS(trust))...)
	eventually(t, "a call succeeds", func() bool {
		_, err := client.Usage(t.Context(), "p", "k")
		return err == nil
	})
}
