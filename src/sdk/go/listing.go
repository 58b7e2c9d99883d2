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

// A UsageFilter selects the keys that [Client.ListUsage] lists. The zero value selects all of them.
type UsageFilter struct {
	// MinShare selects the keys that have used at least this fraction of one of
	// their limits. For example, 0.8 means 80%.
	MinShare float64

	// Type selects the keys that have a limit of this type. Limits of other types
	// then do not count towards MinShare.
	Type LimitType
}

// KeyUsage describes one of the keys that [Client.ListUsage] lists.
type KeyUsage struct {
	// Policy is the name of the policy that was listed.
	Policy string

	// Key is the text of the key, or its hash if it is secret. Pass it back with the
	// option Listed.
	Key string

	// Tier is the tier from which the key gets its limits, or empty if it has none.
	Tier string

	// Share is the fraction that the key has used of its fullest limit, so 0.8 means
	// 80%. It can exceed 1. If the filter has a Type, only limits of that type
	// count.
	Share float64

	// Limits has one entry for each of the key's limits.
	Limits []Usage

	// Block is nil unless the key is blocked or paused.
	Block *Block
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

// ListUsage returns an iterator over the keys of a policy that match filter, in no particular
// order. It needs a viewer or admin token. The policy must set store_keys, because the nodes
// otherwise store only a hash of each key.
//
// The iterator fetches pages as you go, and the client's timeout applies to each page. If a page
// cannot be fetched, the iterator yields the error and stops.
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
