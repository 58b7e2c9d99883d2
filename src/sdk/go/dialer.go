package ratelimit

import (
	"cmp"
	"context"
	"crypto/tls"
	"net"
	"net/url"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// maxHeadStart is the delay between attempts to connect that RFC 8305 recommends.
const maxHeadStart = 250 * time.Millisecond

const maxLeftAddresses = 16

// An addressOrder sends an address to the back of the line when a connection to it fails or ends in
// an outage. A node that is frozen, or cut off from its peers, still accepts connections.
type addressOrder struct {
	mu   sync.Mutex
	left []string // the latest is last

	// hasSeveral is whether the last lookup found several nodes. One may have an address in each family.
	hasSeveral atomic.Bool
}

func (o *addressOrder) leave(address string) {
	ip, _, _ := net.SplitHostPort(address)
	o.mu.Lock()
	defer o.mu.Unlock()
	others := slices.DeleteFunc(o.left, func(each string) bool { return each == ip })
	o.left = append(others[max(len(others)+1-maxLeftAddresses, 0):], ip)
}

func (o *addressOrder) sort(ips []net.IPAddr) {
	o.hasSeveral.Store(slices.ContainsFunc(ips, func(a net.IPAddr) bool {
		return slices.ContainsFunc(ips, func(b net.IPAddr) bool {
			return !a.IP.Equal(b.IP) && (a.IP.To4() == nil) == (b.IP.To4() == nil)
		})
	}))
	o.mu.Lock()
	defer o.mu.Unlock()
	slices.SortStableFunc(ips, func(a, b net.IPAddr) int {
		return slices.Index(o.left, a.String()) - slices.Index(o.left, b.String())
	})
}

// A target is where the connections to an endpoint lead.
type target struct {
	address string
	tls     *tls.Config // nil for plain HTTP
}

func newTarget(endpoint string, config *tls.Config) target {
	u, _ := url.Parse(endpoint) // newConfig has validated it
	if u.Scheme == "http" {
		return target{address: net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "80"))}
	}
	config = cmp.Or(config.Clone(), new(tls.Config))
	config.ServerName = cmp.Or(config.ServerName, u.Hostname())
	config.NextProtos = nil // a configuration that is shared with an http.Client may offer HTTP/2
	return target{net.JoinHostPort(u.Hostname(), cmp.Or(u.Port(), "443")), config}
}

// A dialer connects to whichever address of a name answers first. A [net.Dialer] tries the addresses
// of one family in turn, and waits at least two seconds for each, which is longer than most calls.
type dialer struct {
	timeout   time.Duration
	headStart time.Duration // of each address over the next, unless it fails earlier
	order     addressOrder
	dial      func(ctx context.Context, network, address string) (net.Conn, error) // tests replace it
}

func newDialer(callTimeout time.Duration) *dialer {
	d := &dialer{timeout: max(callTimeout, minBackgroundTimeout), headStart: min(callTimeout/8, maxHeadStart)}
	d.dial = d.dialFastest
	return d
}

// connect opens a connection, and calls onSocket before any TLS handshake.
func (d *dialer) connect(ctx context.Context, to target, onSocket func(peer net.Addr)) (*connection, error) {
	ctx, cancel := context.WithTimeout(ctx, d.timeout)
	defer cancel()
	socket, err := d.dial(ctx, "tcp", to.address)
	if err != nil {
		return nil, err
	}
	onSocket(socket.RemoteAddr())
	if to.tls == nil {
		return newConnection(socket, socket), nil
	}
	stream := tls.Client(socket, to.tls)
	if err := stream.HandshakeContext(ctx); err != nil {
		socket.Close()
		return nil, err
	}
	return newConnection(socket, stream), nil
}

func (d *dialer) dialFastest(ctx context.Context, network, address string) (net.Conn, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	untried, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err != nil {
		return nil, err
	}
	d.order.sort(untried)

	connected := make(chan net.Conn)
	failed := make(chan error, len(untried))
	connect := func(ip net.IPAddr) {
		conn, err := new(net.Dialer).DialContext(ctx, network, net.JoinHostPort(ip.String(), port))
		if err != nil {
			failed <- err
			return
		}
		select {
		case connected <- conn:
		case <-ctx.Done():
			conn.Close()
			failed <- ctx.Err()
		}
	}
	for candidates := len(untried); candidates > 0; {
		var nextIsDue <-chan time.Time
		if len(untried) > 0 {
			go connect(untried[0])
			untried = untried[1:]
			nextIsDue = time.After(d.headStart)
		}
		select {
		case conn := <-connected:
			return conn, nil
		case err = <-failed:
			candidates--
		case <-nextIsDue:
		}
	}
	return nil, err
}
