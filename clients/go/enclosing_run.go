package pawl

import (
	"context"
	"net/url"
	"slices"
	"strconv"
	"strings"
)

// enclosingRuns has the leases of the `pawl run` commands that have started this process, by key.
type enclosingRuns map[string][]runLease

type runLease struct {
	policy string
	token  int64
}

// parseEnclosingRuns parses PAWL_HELD, whose entries are POLICY/KEY=TOKEN with an escaped key.
func parseEnclosingRuns(variable string) enclosingRuns {
	runs := make(enclosingRuns)
	for entry := range strings.FieldsSeq(variable) {
		policy, rest, _ := strings.Cut(entry, "/")
		escaped, digits, _ := strings.Cut(rest, "=")

		key, keyErr := url.PathUnescape(escaped)
		token, tokenErr := strconv.ParseInt(digits, 10, 64)
		if keyErr == nil && tokenErr == nil {
			runs[key] = append(runs[key], runLease{policy, token})
		}
	}
	return runs
}

// checkEnclosingRuns refuses an acquire that would wait for a run, which waits for this process.
func (t *httpTransport) checkEnclosingRuns(ctx context.Context, r *request) error {
	permits := 1
	if r.permits != nil {
		permits = max(1, *r.permits)
	}

	for _, key := range r.keys {
		isBlocked := true
		for permit := 0; isBlocked && permit < permits; permit++ {
			var err error
			if isBlocked, err = t.isHeldByRun(ctx, r, permitKey(key, permit)); err != nil {
				return err
			}
		}
		if isBlocked {
			return invalid("nested_lock", "the key %q is held by the `pawl run` that started this "+
				"process; remove one of the two locks, or use the run's token from "+
				"PAWL_FENCING_TOKEN", key)
		}
	}
	return nil
}

// isHeldByRun asks the sidecar, because the variable can outlive its lease, as in a daemon.
func (t *httpTransport) isHeldByRun(ctx context.Context, r *request, key string) (bool, error) {
	leases := t.runs[key]
	if len(leases) == 0 {
		return false, nil
	}

	state, err := t.inspect(ctx, r.policy, key)
	if err != nil {
		return false, err
	}
	return slices.ContainsFunc(state.Holders, func(holder keyHolder) bool {
		conflicts := !r.shared || holder.Mode != "shared"
		return conflicts && slices.Contains(leases, runLease{state.Policy, holder.Token})
	}), nil
}
