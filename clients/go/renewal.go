package pawl

import (
	"context"
	"io"
	"log/slog"
	"net/http"
	"time"
)

// startRenewals renews the lease every fifth of its ttl, until the release begins or the stream
// ends. A loss by the deadline does not stop it, so the key stays locked while the work stops.
//
// The responses decide nothing, because the stream reports each new deadline and every loss. In an
// outage, the sidecar holds a response back, but counts the request as a sign of life. So a renewal
// times out when the next one is due.
func (s *httpStream) startRenewals(r *request, g grant, log *slog.Logger) {
	ctx, stop := context.WithCancel(s.exchange.ctx)
	s.stopRenewals = stop

	interval, now := g.ttl/5, time.Now()
	dueAt := now.Add(g.deadline.remaining(now) - (g.ttl - interval))

	go func() {
		for sleep(ctx, time.Until(dueAt)) == nil {
			dueAt = time.Now().Add(interval)
			if err := s.renew(ctx, dueAt); err != nil && ctx.Err() == nil {
				log.Debug("a renewal was not confirmed", "keys", r.keys, "error", err)
			}
		}
	}()
}

func (s *httpStream) renew(ctx context.Context, giveUpAt time.Time) error {
	target := *s.leasePath + "/renew"
	x, err := s.transport.send(ctx, http.MethodPost, target, nil, http.StatusOK, giveUpAt)
	if err != nil {
		return err
	}
	defer x.finish()

	// Only a response that was read to its end leaves a connection that can be reused.
	_, _ = io.Copy(io.Discard, x.response.Body)
	return nil
}
