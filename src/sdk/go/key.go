package ratelimit

import (
	"net/http"
	"net/url"
	"regexp"
)

var hashPattern = regexp.MustCompile(`^hash:[0-9a-f]{32}-[0-9a-f]{8}$`)

// A KeyOption says what the key of a call such as [Client.Usage] or [Client.Unblock] stands for.
// It is also a [UsageOption] and a [BlockOption].
//
// Without one, the key is a text, and is never taken for a hash. If it looks like a hash, the call
// returns [ErrInvalidRequest].
type KeyOption func(*keyCall)

func (o KeyOption) applyToUsage(call *keyCall)              { o(call) }
func (o KeyOption) applyToBlock(call *keyCall, _ *Override) { o(call) }

// Literal accepts a key whose text looks like a hash, an address range or a prefix. The call then
// applies only to the key with exactly that text.
func Literal() KeyOption { return func(call *keyCall) { call.form = literalText } }

// ByHash says that the key is the hash that is shown under secret_keys, including "hash:". This
// needs at least a viewer token, and does not work with inline [Limits].
func ByHash() KeyOption { return func(call *keyCall) { call.form = keyHash } }

// Listed says that the key is the Key of an [Override] or a [KeyUsage] that a node has returned.
// The call then applies to that entry's key, whether the entry has its text or its hash. Do not use
// it for a text from elsewhere, which an end user could have chosen to be another key's hash.
func Listed() KeyOption {
	return func(call *keyCall) {
		call.form = literalText
		// A node lists a text that looks like a hash by its own hash, so this is no guess.
		if hashPattern.MatchString(call.key) {
			call.form = keyHash
		}
	}
}

// A UsageOption configures a call of [Client.Usage], [Client.Reset] or [Client.Pause]. It is a
// [KeyOption], or the key's inline [Limits].
type UsageOption interface{ applyToUsage(*keyCall) }

type keyForm int

const (
	plainText keyForm = iota
	literalText
	keyHash
)

// A keyCall names the one key that a request is about.
type keyCall struct {
	policy, key string
	form        keyForm
	limits      []string
}

func newKeyCall[O UsageOption](policy, key string, options []O) keyCall {
	call := keyCall{policy: policy, key: key}
	for _, option := range options {
		option.applyToUsage(&call)
	}
	return call
}

func (k keyCall) isLiteral() bool { return k.form == literalText }

func (k keyCall) keyRequest(method string) request {
	return k.request(method, "/v1/keys/", url.Values{"limit": k.limits})
}

func (k keyCall) overrideRequest(method string, layer OverrideLayer) request {
	query := url.Values{}
	if layer != AnyLayer {
		query.Set("layer", string(layer))
	}
	return k.request(method, "/v1/overrides/", query)
}

// request puts the key in the query, because proxies remove "." and ".." from paths.
func (k keyCall) request(method, prefix string, query url.Values) request {
	if k.form == keyHash {
		query.Set("key_hash", k.key)
	} else {
		query.Set("key", k.key)
	}
	// The other methods have this in their body.
	if k.isLiteral() && (method == http.MethodGet || method == http.MethodDelete) {
		query.Set("literal", "true")
	}
	return request{method: method, path: prefix + url.PathEscape(k.policy), query: query.Encode()}
}
