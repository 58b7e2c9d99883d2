package ratelimit

import (
	"context"
	"encoding/json"
	"iter"
	"maps"
	"net/http"
	"net/url"
	"strconv"
)

// A UsageFilter narrows [Client.ListUsage]. An empty field matches everything.
type UsageFilter struct {
	MinShare float64   // with 0.8, only the keys that have used at least 80% of a limit
	Type     LimitType // consider only limits of this type
}

// KeyUsage is one key of [Client.ListUsage].
type KeyUsage struct {
	Policy string
	Key    string
	Tier   string  // empty if it has none
	Share  float64 // the highest used/limit among its limits of the requested type; can exceed 1
	Limits []Usage
	Block  *Block // nil unless the key is blocked
}

type wireKeyUsage struct {
	Policy string      `json:"policy"`
	Key    string      `json:"key"`
	Tier   string      `json:"tier"`
	Share  float64     `json:"share"`
	Limits []wireUsage `json:"limits"`
	Block  *wireBlock  `json:"block"`
}

func (k wireKeyUsage) keyUsage() KeyUsage {
	return KeyUsage{Policy: k.Policy, Key: k.Key, Tier: k.Tier, Share: k.Share, Limits: usageOf(k.Limits), Block: blockOf(k.Block)}
}

// ListUsage yields the keys of a policy that has store_keys, in no order. The client's timeout
// applies to each page, and an error ends the sequence. It needs an admin token.
func (c *Client) ListUsage(ctx context.Context, policy string, filter UsageFilter) iter.Seq2[KeyUsage, error] {
	query := url.Values{"policy": {policy}}
	if filter.MinShare != 0 {
		query.Set("min_share", strconv.FormatFloat(filter.MinShare, 'f', -1, 64))
	}
	if filter.Type != "" {
		query.Set("type", string(filter.Type))
	}
	usage := listing{path: "/v1/usage", query: query, field: "keys"}
	return list(ctx, c.transport, usage, wireKeyUsage.keyUsage)
}

// A listing is read in pages, any of which may be empty.
type listing struct {
	path  string
	query url.Values
	field string // holds the entries of a page
}

// list yields the entries of all pages.
func list[Wire, Entry any](ctx context.Context, t *transport, l listing, convert func(Wire) Entry) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		cursor := ""
		for {
			var entries []Wire
			next, err := l.readPage(ctx, t, cursor, &entries)
			if err != nil {
				var none Entry
				yield(none, err)
				return
			}
			for _, wire := range entries {
				if !yield(convert(wire), nil) {
					return
				}
			}
			if next == "" {
				return
			}
			cursor = next
		}
	}
}

// readPage decodes a page into entries, and returns the cursor of the next one if there is one.
func (l listing) readPage(ctx context.Context, t *transport, cursor string, entries any) (next string, err error) {
	query := maps.Clone(l.query)
	if cursor != "" {
		query.Set("cursor", cursor)
	}
	response, err := t.call(ctx, request{method: http.MethodGet, path: l.path, query: query.Encode()})
	if err != nil {
		return "", err
	}
	var page map[string]json.RawMessage
	if json.Unmarshal(response.body, &page) != nil ||
		json.Unmarshal(page[l.field], entries) != nil ||
		json.Unmarshal(page["next_cursor"], &next) != nil {
		return "", response.garbage()
	}
	return next, nil
}
