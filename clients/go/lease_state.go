package pawl

import (
	"cmp"
	"errors"
	"fmt"
	"sync"
	"time"
)

const (
	// releaseTimeout is how long a release waits for its response.
	releaseTimeout = 2 * time.Second
	// giveUpTimeout is the same for a lease that is given up. Its deadline does not apply, because
	// it may have passed.
	giveUpTimeout = 500 * time.Millisecond
	// markTimeout is how long the mark of a run is retried, at intervals of markRetryDelay.
	markTimeout    = 10 * time.Second
	markRetryDelay = 100 * time.Millisecond
)

// A leaseState is a lease as the sidecar knows it: its deadline, its loss and its release. Nested
// leases have one in common.
type leaseState struct {
	keys   []string
	margin time.Duration
	stream stream
	// root is the outermost lease.
	root *Lease

	// mu guards the fields below. It is never held during a call of the stream.
	mu       sync.Mutex
	deadline deadline
	timer    *time.Timer
	// streamEnd is the stream's final event, even if that came after a loss or a release.
	streamEnd  *leaseEnd
	loss       error
	isReleased bool
}

// watch starts to follow the stream and the deadline.
func (s *leaseState) watch() {
	s.stream.follow(s)

	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isHeld() {
		s.timer = time.AfterFunc(s.untilSignal(time.Now()), s.onTimer)
	}
}

// release frees the keys. It must be called once, when all work has ended.
func (s *leaseState) release(done bool) error {
	defer s.stream.close()

	s.mu.Lock()
	s.isReleased = true
	s.stopTimer()
	// The work may have returned early because of the loss, so a lost run is never marked.
	done = done && s.loss == nil
	s.mu.Unlock()

	// A lost lease is released too, which tells the sidecar that the work has stopped.
	send := s.sendRelease
	if done {
		send = s.sendMark
	}
	err := send()

	s.mu.Lock()
	defer s.mu.Unlock()
	if refusal := asKind(err, ErrLost); refusal != nil {
		s.recordRefusal(refusal)
	}

	// Without a mark, other errors do not matter, because closing the stream releases too.
	if s.loss == nil && done && err != nil {
		failure := unavailable("not_marked",
			"the work succeeded but was not marked as done, and may run again: %v", err)
		if cause, ok := errors.AsType[*Error](err); ok {
			failure.Reason, failure.RetryAfter = cause.Reason, cause.RetryAfter
		}
		return failure
	}
	return s.loss
}

func (s *leaseState) sendRelease() error {
	s.mu.Lock()
	hasGivenUp := s.hasGivenUp()
	s.mu.Unlock()

	kind, timeout := releasePlain, min(releaseTimeout, s.untilDeadline())
	if hasGivenUp {
		kind, timeout = releaseGiveUp, giveUpTimeout
	}

	return s.stream.release(kind, time.Now().Add(timeout))
}

// sendMark marks the run. Repeating the request is safe, even if an earlier one took effect.
func (s *leaseState) sendMark() error {
	giveUpAt := time.Now().Add(min(markTimeout, s.untilDeadline()))

	// The last attempt may only have run out of time.
	var firstErr error
	for {
		err := s.stream.release(releaseMark, giveUpAt)
		if !errors.Is(err, ErrUnavailable) {
			return err
		}

		s.mu.Lock()
		end := s.streamEnd
		s.mu.Unlock()
		if end != nil && end.reason != endReleased.reason {
			return &Error{Kind: ErrLost, Reason: end.reason, Detail: end.detail}
		}

		firstErr = cmp.Or(firstErr, err)
		if time.Until(giveUpAt) <= markRetryDelay {
			return firstErr
		}
		time.Sleep(markRetryDelay)
	}
}

// poll reports a loss if no more than the margin is left.
func (s *leaseState) poll() {
	// Read the clock first. A pause then cannot hide a renewal that arrived in time.
	now := time.Now()
	isDue := func() bool { return s.isHeld() && s.untilSignal(now) <= 0 }

	s.mu.Lock()
	wasDue := isDue()
	s.mu.Unlock()
	if !wasDue {
		return
	}

	// After a pause, the timer fires before the renewals have been read.
	s.stream.catchUp()

	s.mu.Lock()
	defer s.mu.Unlock()
	if isDue() {
		s.lose(endDeadline)
	}
}

func (s *leaseState) onTimer() {
	s.poll()

	s.mu.Lock()
	defer s.mu.Unlock()
	s.resetTimer()
}

func (s *leaseState) extended(d deadline) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.deadline = d
	s.resetTimer()
}

func (s *leaseState) ended(end leaseEnd) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.streamEnd == nil {
		s.streamEnd = &end
	}
	if s.isHeld() {
		s.lose(end)
	}
}

func (s *leaseState) untilDeadline() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.deadline.remaining(time.Now())
}

// The remaining methods need s.mu.

func (s *leaseState) isHeld() bool { return s.loss == nil && !s.isReleased }

func (s *leaseState) hasGivenUp() bool {
	loss := asKind(s.loss, ErrLost)
	return loss != nil && loss.Reason == endDeadline.reason
}

// recordRefusal takes note of a loss that the response to the release reports.
func (s *leaseState) recordRefusal(refusal *Error) {
	switch {
	case s.loss == nil:
		s.loss = lost(s.keys, leaseEnd{refusal.Reason, refusal.Detail})
	case s.hasGivenUp() && refusal.Reason != endReleased.reason:
		// Only the sidecar knows why no renewal came.
		explained := lost(s.keys, leaseEnd{endDeadline.reason, fmt.Sprintf(
			"%s; the sidecar reports %s: %s", endDeadline.detail, refusal.Reason, refusal.Detail)})
		explained.explains = s.loss
		s.loss = explained
	}
}

func (s *leaseState) untilSignal(now time.Time) time.Duration {
	return max(0, s.deadline.remaining(now)) - s.margin
}

func (s *leaseState) resetTimer() {
	if s.timer != nil && s.isHeld() {
		s.timer.Reset(s.untilSignal(time.Now()))
	}
}

func (s *leaseState) stopTimer() {
	if s.timer != nil {
		s.timer.Stop()
	}
}

// lose tells the work to stop. The stream stays open.
func (s *leaseState) lose(end leaseEnd) {
	s.loss = lost(s.keys, end)
	s.stopTimer()
	s.root.signalLoss(s.loss)
}
