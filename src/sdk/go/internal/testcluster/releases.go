package testcluster

import (
	"bytes"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
)

// CountReleases starts a proxy for the first node, which counts the reservations that are settled
// through it. A node refuses to settle one that has expired, so an expiry is never counted.
func (c *Cluster) CountReleases(t *testing.T) (endpoints []string, releases *atomic.Int32) {
	node, err := url.Parse(c.Endpoints[0])
	if err != nil {
		t.Fatal(err)
	}
	releases = new(atomic.Int32)
	proxy := httputil.NewSingleHostReverseProxy(node)
	proxy.ModifyResponse = func(response *http.Response) error {
		if strings.HasSuffix(response.Request.URL.Path, "/settle") && response.StatusCode == http.StatusNoContent {
			releases.Add(1)
		}
		return nil
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		// Otherwise a quick response closes the request's body while the proxy still reads it.
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		proxy.ServeHTTP(w, r)
	}))
	t.Cleanup(server.Close)
	return []string{server.URL}, releases
}
