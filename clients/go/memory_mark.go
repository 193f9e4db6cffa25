package pawl

import (
	"slices"
	"time"
)

const (
	// maxOccurrences is how many runs a mark lists. An older one runs again.
	maxOccurrences = 256
	// defaultKeep is how long a named occurrence counts as done without Keep.
	defaultKeep = 36_500 * 24 * time.Hour
	// burstWindow is how long a run without Keep counts as part of a burst.
	burstWindow = 15 * time.Minute
)

type jobID struct{ policy, key string }

// A mark lists the last successful runs of a job in a MemorySidecar, with the oldest first.
type mark []markedRun

type markedRun struct {
	occurrence string
	doneUntil  time.Time
	// burstUntil is the zero time if the run had Keep.
	burstUntil time.Time
}

// add returns the mark after a successful run.
func (m mark) add(r *request) mark {
	now := time.Now()
	run := markedRun{occurrence: r.occurrence, doneUntil: now.Add(r.keep.value)}
	if !r.keep.isSet {
		run.doneUntil, run.burstUntil = now.Add(defaultKeep), now.Add(burstWindow)
	}

	m = slices.DeleteFunc(m, func(old markedRun) bool { return old.occurrence == r.occurrence })
	m = append(m, run)
	return m[max(0, len(m)-maxOccurrences):]
}

// refusal returns why a run must not start, or nil if it may.
func (m mark) refusal(r *request) error {
	now := time.Now()
	burstRemaining := burstWindow
	for _, run := range m {
		if run.occurrence == r.occurrence && now.Before(run.doneUntil) {
			return errAlreadyDone
		}
		burstRemaining = min(burstRemaining, run.burstUntil.Sub(now))
	}
	if r.keep.isSet || len(m) < maxOccurrences || burstRemaining <= 0 {
		return nil
	}

	err := invalid("too_many_occurrences", "did not start the run: the key %s remembers only %d "+
		"occurrences, and all of them ran in the last %v minutes, so one could run twice; give "+
		"each item, such as a tenant or a message, a key of its own, under which it runs anew, "+
		"or if the oldest occurrences may run again, set keep",
		r.keys[0], maxOccurrences, burstWindow.Minutes())
	err.RetryAfter = roundUp(burstRemaining)
	return err
}
