package pawl

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// longestNotice keeps the key closed after a `lost` event, until the lease's deadline or its
// release (invariant: Reported expiries are binding).
const longestNotice = "1h"

type acquireBody struct {
	Keys       []string `json:"keys,omitempty"`
	Wait       string   `json:"wait,omitempty"`
	SkipIfHeld bool     `json:"skipIfHeld,omitempty"`
	Mode       string   `json:"mode,omitempty"`
	Permits    *int     `json:"permits,omitempty"`
	Owner      string   `json:"owner,omitempty"`
	TTL        string   `json:"ttl,omitempty"`
	MaxHold    string   `json:"maxHold,omitempty"`
	MinHold    string   `json:"minHold,omitempty"`
	Occurrence string   `json:"occurrence,omitempty"`
	Keep       string   `json:"keep,omitempty"`
	Renew      string   `json:"renew"`
	Notice     string   `json:"notice"`
}

// encodeAcquire returns the escaped path and the body of an acquire.
func encodeAcquire(r *request) (path string, body []byte) {
	fields := acquireBody{
		Wait:       formatDuration(r.wait),
		SkipIfHeld: r.skipIfHeld,
		Permits:    r.permits,
		Owner:      r.owner,
		TTL:        formatDuration(r.ttl),
		MaxHold:    formatDuration(r.maxHold),
		MinHold:    formatDuration(r.minHold),
		Occurrence: r.occurrence,
		Keep:       formatDuration(r.keep),
		// The policy's default may be manual renewal, which the caller has not asked for.
		Renew:  "auto",
		Notice: longestNotice,
	}
	if r.shared {
		fields.Mode = "shared"
	}
	if r.renewByClient {
		fields.Renew = "manual"
	}

	path = "/v1/locks/"
	if r.op == opOnce {
		path = "/v1/once/"
	}
	path += url.PathEscape(r.policy)
	if len(r.keys) == 1 {
		path += "/" + url.PathEscape(r.keys[0])
	} else {
		fields.Keys = r.keys
	}

	// Strings and booleans always encode.
	body, _ = json.Marshal(&fields)
	return path, body
}

// formatDuration returns "" if d is unset. The API accepts no fractions, and at most five digits
// for each unit.
func formatDuration(d optionalDuration) string {
	switch {
	case !d.isSet:
		return ""
	case d.value == unlimited:
		return "unlimited"
	default:
		millis := (d.value % time.Hour).Milliseconds()
		return fmt.Sprintf("%dh%ds%dms", int64(d.value/time.Hour), millis/1000, millis%1000)
	}
}

// An event is one server-sent event. A comment is an event without a name.
type event struct {
	name string
	data []byte
}

func readEvent(lines *bufio.Reader) (event, error) {
	var e event
	for {
		line, err := readLine(lines)
		if err != nil {
			return event{}, err
		}
		line = bytes.TrimRight(line, "\r\n")
		if len(line) == 0 {
			return e, nil
		}

		// All data is JSON, in which the spaces and newlines around a line's value do not matter.
		switch field, value, _ := bytes.Cut(line, []byte(":")); string(field) {
		case "event":
			e.name = string(bytes.TrimSpace(value))
		case "data":
			e.data = append(e.data, value...)
		}
	}
}

// readLine returns a line that is valid until the next read. It copies only one that is too long
// for the buffer.
func readLine(lines *bufio.Reader) ([]byte, error) {
	line, err := lines.ReadSlice('\n')
	if !errors.Is(err, bufio.ErrBufferFull) {
		return line, err
	}

	start := bytes.Clone(line)
	rest, err := lines.ReadBytes('\n')
	return append(start, rest...), err
}

type expiryData struct {
	ExpiresInMs int64     `json:"expiresInMs"`
	ValidUntil  time.Time `json:"validUntil"`
}

func (e expiryData) deadline() deadline {
	return newDeadline(milliseconds(e.ExpiresInMs), e.ValidUntil)
}

type tokenData struct {
	Key          string `json:"key"`
	FencingToken int64  `json:"fencingToken"`
}

// decodeGrant decodes a `granted` event. Like the other decoders, it does not pass on the error of
// package json, which may quote the lease id.
func decodeGrant(data []byte) (g grant, leaseID string, ok bool) {
	var fields struct {
		expiryData
		tokenData
		LeaseID string      `json:"leaseId"`
		Permit  *int        `json:"permit"`
		TTLMs   int64       `json:"ttlMs"`
		Grants  []tokenData `json:"grants"`
	}
	if json.Unmarshal(data, &fields) != nil || fields.LeaseID == "" {
		return grant{}, "", false
	}

	if fields.Grants == nil {
		fields.Grants = []tokenData{fields.tokenData}
	}
	tokens := make(map[string]int64, len(fields.Grants))
	for _, each := range fields.Grants {
		tokens[each.Key] = each.FencingToken
	}

	return grant{
		tokens:    tokens,
		permit:    fields.Permit,
		ttl:       milliseconds(fields.TTLMs),
		expiresIn: milliseconds(fields.ExpiresInMs),
		deadline:  fields.deadline(),
	}, fields.LeaseID, true
}

// deliverEvent decodes an event that follows the grant. It ignores unknown events.
func deliverEvent(e event, to observer) {
	switch e.name {
	case "renewed", "uncertain":
		var expiry expiryData
		if json.Unmarshal(e.data, &expiry) != nil {
			to.ended(leaseEnd{"disconnected", "malformed " + e.name + " event"})
			return
		}
		to.extended(expiry.deadline())
	case "lost":
		loss := decodeProblem(e.data)
		to.ended(leaseEnd{
			reason: cmp.Or(loss.Reason, "disconnected"),
			detail: cmp.Or(loss.Detail, "the sidecar reported the loss"),
		})
	case "released":
		to.ended(endReleased)
	}
}

// A problem is the body of an error response, or the data of a `failed` or `lost` event.
type problem struct {
	Status int     `json:"status"`
	Code   string  `json:"code"`
	Reason string  `json:"reason"`
	Detail string  `json:"detail"`
	Holder *Holder `json:"holder"`

	RetryAfterMs int64 `json:"retryAfterMs"`
	// Policies is nil unless the request's policy was not found.
	Policies []string `json:"policies"`
}

// decodeProblem leaves the fields empty that it cannot decode, as in another server's response.
func decodeProblem(data []byte) problem {
	var p problem
	_ = json.Unmarshal(data, &p)
	return p
}

// toError lets the status select the error, so that new codes need no new client.
func (p problem) toError(status int) error {
	err := &Error{
		Code:       cmp.Or(p.Code, fmt.Sprintf("http_%d", status)),
		Reason:     p.Reason,
		RetryAfter: milliseconds(p.RetryAfterMs),
		Detail:     cmp.Or(p.Detail, fmt.Sprintf("unexpected HTTP status %d", status)),
	}

	switch {
	case p.Code == "already_done":
		return errAlreadyDone
	case status == http.StatusLocked:
		err.Kind, err.Reason, err.Holder = ErrHeld, cmp.Or(p.Reason, "held"), p.Holder
	case status == http.StatusGone:
		err.Kind, err.Reason = ErrLost, cmp.Or(p.Reason, err.Code)
	case status == http.StatusRequestTimeout, status == http.StatusTooManyRequests, status >= 500:
		err.Kind = ErrUnavailable
	default:
		err.Kind, err.hasNoPolicies = ErrInvalid, p.Policies != nil && len(p.Policies) == 0
	}
	return err
}

func milliseconds(count int64) time.Duration {
	return time.Duration(count) * time.Millisecond
}
