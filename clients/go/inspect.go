package pawl

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"time"
)

const inspectTimeout = 10 * time.Second

// keyState is what the sidecar knows of a key.
type keyState struct {
	Holder
	Held    *bool       `json:"held"`
	Policy  string      `json:"policy"`
	Holders []keyHolder `json:"holders"`
}

type keyHolder struct {
	Mode  string `json:"mode"`
	Token int64  `json:"fencingToken"`
}

func (t *httpTransport) holder(ctx context.Context, policy, key string) (*Holder, error) {
	state, err := t.inspect(ctx, policy, key)
	if err != nil || !*state.Held {
		return nil, err
	}
	return &Holder{Owner: cmp.Or(state.Owner, "an unknown owner"), Token: state.Token}, nil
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
