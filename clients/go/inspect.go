package pawl

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"time"
)

const inspectTimeout = 10 * time.Second

// keyState is what the sidecar knows of a key.
type keyState struct {
	Holder
	Held         *bool       `json:"held"`
	Policy       string      `json:"policy"`
	Holders      []keyHolder `json:"holders"`
	Reason       string      `json:"reason"`
	RetryAfterMs int64       `json:"retryAfterMs"`
}

type keyHolder struct {
	Mode  string `json:"mode"`
	Token int64  `json:"fencingToken"`
}

func (t *httpTransport) holder(ctx context.Context, policy, key string) (*Holder, error) {
	state, err := t.inspect(ctx, policy, key)
	switch {
	case err != nil:
		return nil, err
	case *state.Held:
		return &Holder{Owner: cmp.Or(state.Owner, "an unknown owner"), Token: state.Token}, nil
	case state.Reason == "recovering":
		return nil, state.pauseError()
	default:
		return nil, nil
	}
}

// pauseError is like the error of an acquire in a recovery pause.
func (s *keyState) pauseError() *Error {
	end := "until those have expired"
	if s.RetryAfterMs > 0 {
		end = fmt.Sprintf("for another %d s", (s.RetryAfterMs+999)/1000)
	}

	err := unavailable("backend_recovering",
		"the holder is unknown: the server may have lost locks, and grants are paused %s", end)
	err.Reason, err.RetryAfter = s.Reason, milliseconds(s.RetryAfterMs)
	return err
}

// inspect returns the context's error if that ends the request.
func (t *httpTransport) inspect(ctx context.Context, policy, key string) (*keyState, error) {
	path := "/v1/locks/" + url.PathEscape(policy) + "/" + url.PathEscape(key)
	x, err := t.send(ctx, http.MethodGet, path, nil, http.StatusOK, time.Now().Add(inspectTimeout))
	if err != nil {
		return nil, cmp.Or(ctx.Err(), err)
	}
	defer x.finish()

	var state keyState
	content, err := io.ReadAll(x.response.Body)
	if err == nil {
		err = json.Unmarshal(content, &state)
	}
	if err != nil || state.Held == nil {
		return nil, cmp.Or[error](ctx.Err(), t.noSidecar(err))
	}
	return &state, nil
}
