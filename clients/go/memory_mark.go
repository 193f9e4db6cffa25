package pawl

import (
	"cmp"
	"slices"
	"time"
)

const (
	// maxOccurrences is how many runs a mark lists. An older one runs again.
	maxOccurrences = 256
	// defaultKeep is how long a named occurrence counts as done without Keep.
	defaultKeep = 36_500 * 24 * time.Hour
	// A full mark of runs without Keep is a burst if they span at most burstSpan. It refuses
	// another such run until its oldest one is burstLifetime old.
	burstSpan     = 15 * time.Minute
	burstLifetime = 24 * time.Hour
)

type jobID struct{ policy, key string }

// A mark lists the last successful runs of a job in a MemorySidecar, with the oldest first.
type mark []markedRun

type markedRun struct {
	occurrence string
	doneAt     time.Time
	keep       optionalDuration
}

// add returns the mark after a successful run.
func (m mark) add(r *request) mark {
	m = slices.DeleteFunc(m, func(old markedRun) bool { return old.occurrence == r.occurrence })
	m = append(m, markedRun{occurrence: r.occurrence, doneAt: time.Now(), keep: r.keep})
	return m[max(0, len(m)-maxOccurrences):]
}

// refusal returns why a run must not start, or nil if it may.
func (m mark) refusal(r *request) error {
	for _, run := range m {
		keep := cmp.Or(run.keep.value, defaultKeep)
		if run.occurrence == r.occurrence && time.Since(run.doneAt) < keep {
			return errAlreadyDone
		}
	}

	remaining := m.burstRemaining()
	if r.keep.isSet || remaining <= 0 {
		return nil
	}

	err := invalid("too_many_occurrences", "did not start the run: the key %s remembers only %d "+
		"occurrences, and all of them ran within 15 minutes, so it refuses new ones for a day; "+
		"give each item, such as a tenant or a day of a backfill, a key of its own, under which "+
		"it runs anew, or if all runs may repeat, as they do when a loop over more than %[2]d "+
		"items starts again, set keep", r.keys[0], maxOccurrences)
	err.RetryAfter = roundUp(remaining)
	return err
}

// burstRemaining returns how long the mark remains a burst, which is not positive if it is none.
func (m mark) burstRemaining() time.Duration {
	hasKeep := slices.ContainsFunc(m, func(run markedRun) bool { return run.keep.isSet })
	if hasKeep || len(m) < maxOccurrences || m[len(m)-1].doneAt.Sub(m[0].doneAt) > burstSpan {
		return 0
	}
	return burstLifetime - time.Since(m[0].doneAt)
}
